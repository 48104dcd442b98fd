"""One simulated run, by whichever loop its rule and trigger need."""

from __future__ import annotations

from shoal.simulation.background import BackgroundRun, check_background
from shoal.simulation.crew import Crew
from shoal.simulation.record import SimulatedRun
from shoal.simulation.rounds import Rounds
from shoal.simulation.server import ServerRun
from shoal.simulation.setup import Setup


def simulate(setup: Setup) -> SimulatedRun:
    """Train virtual workers on a virtual clock.

    Everything is a function of ``setup``: the same setup gives the same run, bit for bit on one machine.
    The wall clock is never read.

    Args:
        setup: what is simulated.

    Returns:
        What happened. All times in it are virtual; label whatever is made of it as simulated.

    Raises:
        UsageError: a rule that cannot have this trigger, or a model that cannot be laid out in rows.
    """
    return run_crew(Crew(setup))


def run_crew(crew: Crew) -> SimulatedRun:
    """The same for a fleet that has been made already; it can be looked at afterwards.

    Args:
        crew: fresh.

    Returns:
        As :func:`simulate`.

    Raises:
        UsageError: as :func:`simulate`.
    """
    setup = crew.setup
    rule, trigger = setup.rule, setup.trigger
    if trigger != "background":
        return Rounds(crew).run()
    check_background(rule)
    if rule.center_at == "server":
        return ServerRun(crew).run()
    return (BackgroundRun if rule.capabilities.follows_leader else Rounds)(crew).run()
