"""How long each worker trains by itself before the next round, by the trigger and the virtual clock."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from shoal.errors import UsageError
from shoal.simulation.crew import Crew
from shoal.simulation.outlook import Outlook
from shoal.simulation.triggers import Running, Stretch, fixed, total_count


class Periods:
    """The stretches between one round and the next.

    Args:
        crew: the fleet.

    Attributes:
        delay: steps after a round until its result is needed; workers train on meanwhile.
        arrivals: when the last round's result is with each worker, where it is needed only then.
    """

    def __init__(self, crew: Crew) -> None:
        self._crew = crew
        self.delay: int = crew.setup.rule.capabilities.delay
        self.arrivals: Mapping[int, float] = {}
        self._carried_over = 0

    def next(self, ahead: Outlook) -> Mapping[int, Stretch]:
        """What every worker does until the next round, by its number.

        Args:
            ahead: what the rule does until then.

        Raises:
            UsageError: a trigger that the rule cannot have.
        """
        crew = self._crew
        self._check(ahead)
        running = {
            m.number: Running(clock=m.clock, start=m.ready, done=m.done, until=m.until)
            for m in crew.members
        }
        if self.arrivals:
            return self._meet_late(running, ahead.steps)
        if crew.setup.trigger != "total-count" or ahead.reduces:
            return fixed(running, ahead.steps)
        period = ahead.steps * crew.count
        target = max(1, period - self._carried_over)
        found = total_count(running, target)
        self._carried_over += sum(stretch.steps for stretch in found.values()) - period
        return found

    def _meet_late(self, running: Mapping[int, Running], steps: int) -> Mapping[int, Stretch]:
        """A period into which the last round's result arrives: needed only some steps later."""
        arrivals, self.arrivals = self.arrivals, {}
        found = dict(fixed(running, self.delay))
        for member in self._crew.members:
            first = found[member.number]
            if first.killed:
                continue
            begin = max(first.stop, arrivals.get(member.number, 0.0))
            member.record.waiting += begin - first.stop
            member.record.computing -= begin - first.stop
            rest = replace(running[member.number], start=begin, done=member.done + self.delay)
            second = fixed({member.number: rest}, steps - self.delay)[member.number]
            found[member.number] = replace(second, steps=self.delay + second.steps)
        return found

    def _check(self, ahead: Outlook) -> None:
        """Under total-count rows make unequal numbers of steps: no rule can then keep count for all."""
        setup = self._crew.setup
        if setup.trigger != "total-count":
            return
        if ahead.reduces or ahead.moves_before or ahead.keeps_books:
            what = "exchanges gradients in" if ahead.reduces else "acts on"
            raise UsageError(
                f"trigger = 'total-count' with the sync rule {setup.rule.name}, which {what} every step "
                "of all workers, while here they make unequal numbers of steps; use trigger = 'fixed'"
            )
