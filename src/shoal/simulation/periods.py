from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from shoal.errors import UsageError
from shoal.simulation.crew import Crew
from shoal.simulation.outlook import Outlook
from shoal.simulation.triggers import Running, Stretch, fixed, total_count


class Periods:
    """Decides how many steps each worker takes before the next round.

    Attributes:
        delay: Steps that workers take before they need a round's result.
        arrivals: When the last delayed result reaches each worker.
    """

    def __init__(self, crew: Crew) -> None:
        self._crew = crew
        self.delay: int = crew.setup.rule.capabilities.delay
        self.arrivals: Mapping[int, float] = {}
        self._carried_over = 0

    def next(self, ahead: Outlook) -> Mapping[int, Stretch]:
        """Return each worker's steps until the next round, keyed by worker id."""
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
        """Schedule a period in which workers wait for the previous round after ``delay`` steps."""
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
        """Reject total-count for rules that need equal step counts."""
        setup = self._crew.setup
        if setup.trigger != "total-count":
            return
        if ahead.reduces or ahead.moves_before or ahead.keeps_books:
            what = "exchanges gradients in" if ahead.reduces else "acts on"
            raise UsageError(
                "trigger = 'total-count' gives workers unequal step counts, but the sync rule "
                f"{setup.rule.name} {what} every step of all workers. Use trigger = 'fixed'."
            )
