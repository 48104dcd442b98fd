"""A run's phase and its supervisor's stage, whatever the order of the reports."""

import itertools

from shoal.launcher.membership.run_state import RunState, Transition


def test_every_order_of_transitions():
    for history in itertools.product(Transition, repeat=4):
        state = RunState()
        for transition in history:
            state.apply(transition)

        fleets = [each for each in history if each in (Transition.FINISH, Transition.NEXT_FLEET)]
        assert state.finished == (fleets[-1:] == [Transition.FINISH])
        assert state.stopping == (Transition.STOP in history)
        assert state.is_ending == (state.finished or state.stopping)

        before_close = itertools.takewhile(lambda each: each is not Transition.CLOSE, history)
        kinds = Transition.HAND_OVER, Transition.CANCEL_HAND_OVER
        hand_overs = [each for each in before_close if each in kinds]
        assert state.is_handing_over == (hand_overs[-1:] == [Transition.HAND_OVER])
        assert state.is_closed == (Transition.CLOSE in history)
