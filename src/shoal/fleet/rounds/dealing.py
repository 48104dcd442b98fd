"""Whose samples are whose, as one worker knows it: settled and dealt anew at every meeting."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from shoal.data.allocator import LostPolicy, span_length
from shoal.data.leases import ReplicatedLeases
from shoal.distributed.base import Meeting, Membership
from shoal.errors import UsageError
from shoal.fleet.rounds.parts import Parts
from shoal.fleet.rounds.pool import Lease, Portions, portions, step_sizes
from shoal.fleet.rounds.sync_point import whole
from shoal.fleet.step.plan import Batching, StepPlan


def step_of(lease: Lease, membership: Membership, *, start: int, nominal: int) -> StepPlan:
    """Plan a lease's next local step, given the global sample count ``start`` and global batch."""
    pieces = lease.next_step()
    return StepPlan(
        membership=membership,
        start=start,
        stop=start + span_length(pieces),
        global_batch=nominal,
        micro_batches=pieces,
        shares=(len(pieces),),
        has_idle_workers=False,
    )


@dataclass(frozen=True, kw_only=True)
class Seen:
    """Which samples a snapshot's weights were trained on.

    Attributes:
        drawn: Samples of each worker's current lease.
        missed: Samples counted as used, but trained after the snapshot.
    """

    drawn: Mapping[str, int]
    missed: int = 0


class Dealer:
    """Ends and assigns leases deterministically from a sync point's metadata."""

    def __init__(self, lost: LostPolicy, *, has_parts: bool = False) -> None:
        self._lost: LostPolicy = lost
        self.pool: ReplicatedLeases | None = None
        self.parts = Parts() if has_parts else None
        self.seen = Seen(drawn={})
        self._led: tuple[str, int, Mapping[str, int]] = ("", 0, {})

    @property
    def part_count(self) -> int:
        """Number of fixed shards, or 0 if the data is shared."""
        return 0 if self.parts is None else self.parts.count

    def mark_led(self, drawn: Mapping[str, int]) -> None:
        """Record the progress of a new leader snapshot."""
        pool = self.pool
        assert pool is not None
        self._led = (pool.period, pool.allocator.used, drawn)

    def seen_by_led(self) -> Seen:
        """Return the samples that the latest leader snapshot was trained on."""
        pool, (period, used, drawn) = self.pool, self._led
        if pool is None:
            return Seen(drawn={})
        if period == pool.period:
            return Seen(drawn=drawn)
        return Seen(drawn={}, missed=pool.allocator.used - used - sum(drawn.values()))

    def state_dict(self, seen: Seen) -> dict[str, Any]:
        """Return the state to store with weights that were trained on ``seen``."""
        pool = None if self.pool is None else self.pool.state_dict()
        parts = None if self.parts is None else self.parts.state_dict()
        return {"pool": pool, "parts": parts, "drawn": dict(seen.drawn), "missed": seen.missed}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Load a state, raising UsageError if its ``shards`` setting differs."""
        pool, parts = values["pool"], values.get("parts")
        if (parts is None) != (self.parts is None):
            here, there = ("shared", "fixed") if self.parts is None else ("fixed", "shared")
            raise UsageError(
                f"The run was started with shards={there!r}, not {here!r}. Switching would repeat some "
                f"samples and skip others. Pass shards={there!r}."
            )
        self.pool = None if pool is None else ReplicatedLeases.from_state(pool)
        if parts is not None:
            self.parts = Parts.from_state(parts)
        drawn = {str(name): int(count) for name, count in values["drawn"].items()}
        self.seen = Seen(drawn=drawn, missed=int(values.get("missed", 0)))

    def settle(self, meeting: Meeting, known: Sequence[str], *, together: bool) -> int | None:
        """End the current leases. ``known`` lists the workers that arrived with their own state.

        Returns:
            The number of samples discarded, or None if there are none and no leaseholder is present.
        """
        pool = self.pool
        assert pool is not None
        gone = pool.allocator.discarded
        is_known = self._settle(pool, meeting, known, together=together)
        stay = _staying(meeting)
        if self.parts is not None and stay:
            self.parts.assign(stay)
            self.parts.forsake(pool)
        lost = pool.allocator.discarded - gone
        return lost if is_known or lost else None

    def _settle(
        self, pool: ReplicatedLeases, meeting: Meeting, known: Sequence[str], *, together: bool
    ) -> bool:
        """End the leases and return whether any leaseholder is present."""
        here = [name for name in known if meeting.notes[name]["period"] == pool.period]
        if not here:
            # No leaseholder is present, so the state comes from a checkpoint.
            pool.resume(self.seen.drawn, self.seen.missed)
            self.seen = Seen(drawn={})
            return False
        leases = pool.allocator.leases
        drawn = {
            n: span_length(leases.get(n, ())) if together else whole(meeting.notes[n], "drawn")
            for n in here
        }
        pool.commit(drawn, lost=self._lost)
        self.seen = Seen(drawn={})
        return True

    def deal(
        self, cut: Batching, meeting: Meeting, *, nominal: int, steps: int, period: str
    ) -> tuple[Lease, int]:
        """Assign ``steps`` steps to all staying workers. Return this worker's lease and local batch."""
        pool = self.pool
        assert pool is not None
        stay = _staying(meeting)
        me = meeting.membership.names[meeting.membership.ranks[0]]
        dealt, within = Portions(counts=(), sizes=(), steps=0), None
        if stay and self.parts is not None:
            # Give every worker a batch, since no other worker would train its shard.
            least = min(nominal, cut.micro_batch)
            sizes = [size or least for size in step_sizes(nominal, cut.micro_batch, len(stay))]
            dealt = self.parts.portions(stay, pool, steps=steps, sizes=sizes)
            within = [self.parts.span(name, pool) for name in stay]
        elif stay:
            dealt = portions(
                pool.count_free(),
                steps=steps,
                global_batch=nominal,
                micro_batch=cut.micro_batch,
                workers=len(stay),
            )
        pool.assign(stay, dealt.counts, period=period, within=within)
        size = dealt.sizes[stay.index(me)] if me in stay else 0
        spans = pool.allocator.leases.get(me, [])
        return Lease(spans, size=size, micro_batch=cut.micro_batch, steps=dealt.steps), size


def _staying(meeting: Meeting) -> list[str]:
    return [name for name in meeting.membership.names if name not in meeting.leaving]
