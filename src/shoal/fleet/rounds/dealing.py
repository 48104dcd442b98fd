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
    """The next step of a lease, as one worker makes it by itself.

    Args:
        lease: of this worker.
        membership: as last known.
        start: samples that the fleet is taken to have trained before it.
        nominal: samples of a step of all workers together.
    """
    pieces = lease.next_step()
    return StepPlan(
        membership=membership,
        start=start,
        stop=start + span_length(pieces),
        nominal=nominal,
        pieces=pieces,
        shares=(len(pieces),),
        rounds=len(pieces),
        someone_idle=False,
    )


@dataclass(frozen=True, kw_only=True)
class Seen:
    """Which samples some weights were trained on, as far as the pool counts them.

    Args:
        drawn: of the present leases, by whose they are.
        missed: samples that the pool counts as used, and that were trained after these weights.
    """

    drawn: Mapping[str, int]
    missed: int = 0


class Dealer:
    """Keeps the pool of positions, the same on all workers.

    Args:
        lost: what becomes of samples that a lost worker drew since its last meeting.
        has_parts: whether each worker has its own part of the data.

    Attributes:
        pool: None before the first meeting.
        parts: who has which; None where all share the data.
        seen: by the weights of the state last taken over.
    """

    def __init__(self, lost: LostPolicy, *, has_parts: bool = False) -> None:
        self._lost: LostPolicy = lost
        self.pool: ReplicatedLeases | None = None
        self.parts = Parts() if has_parts else None
        self.seen = Seen(drawn={})
        self._led: tuple[str, int, Mapping[str, int]] = ("", 0, {})

    @property
    def part_count(self) -> int:
        """Parts of the data; 0 where all share it."""
        return 0 if self.parts is None else self.parts.count

    def mark_led(self, drawn: Mapping[str, int]) -> None:
        """Snapshots hold a leader's weights as they are now; ``drawn``: of its present lease, by its name."""
        pool = self.pool
        assert pool is not None
        self._led = (pool.period, pool.allocator.used, drawn)

    def seen_by_led(self) -> Seen:
        """What the weights that were marked last have seen; later ones would be those of a later meeting."""
        pool, (period, used, drawn) = self.pool, self._led
        if pool is None:
            return Seen(drawn={})
        if period == pool.period:
            return Seen(drawn=drawn)
        return Seen(drawn={}, missed=pool.allocator.used - used - sum(drawn.values()))

    def state_dict(self, seen: Seen) -> dict[str, Any]:
        """For newcomers and checkpoints; ``seen``: by the snapshot's weights."""
        pool = None if self.pool is None else self.pool.state_dict()
        parts = None if self.parts is None else self.parts.state_dict()
        return {"pool": pool, "parts": parts, "drawn": dict(seen.drawn), "missed": seen.missed}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """The inverse of :meth:`state_dict`.

        Raises:
            UsageError: workers had parts of their own there and have none here, or the other way round.
        """
        pool, parts = values["pool"], values.get("parts")
        if (parts is None) != (self.parts is None):
            here, there = ("shared", "fixed") if self.parts is None else ("fixed", "shared")
            raise UsageError(
                f'shards = "{here}", but the state to go on from has "{there}"; samples would be trained '
                f'twice and others never; pass shards="{there}"'
            )
        self.pool = None if pool is None else ReplicatedLeases.from_state(pool)
        if parts is not None:
            self.parts = Parts.from_state(parts)
        drawn = {str(name): int(count) for name, count in values["drawn"].items()}
        self.seen = Seen(drawn=drawn, missed=int(values.get("missed", 0)))

    def settle(self, meeting: Meeting, known: Sequence[str], *, together: bool) -> int | None:
        """End the leases of the last meeting.

        Args:
            meeting: who is there, and what each has drawn.
            known: those that came with a state of their own.
            together: a step was made within the meeting: what was leased has been drawn.

        Returns:
            Samples that were lost with their workers, or with the weights that a checkpoint does not have;
            None if nobody is there who holds a lease, and none were.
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
        """End the leases; whether somebody is there who holds one."""
        here = [name for name in known if meeting.notes[name]["period"] == pool.period]
        if not here:
            # The state is a checkpoint's, and older than most leases.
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
        """Lease the coming steps to all that stay.

        Args:
            cut: how the epoch is cut.
            meeting: who is there.
            nominal: samples of a step of all workers together.
            steps: to deal.
            period: names the meeting.

        Returns:
            This worker's lease, and the samples of its full step.
        """
        pool = self.pool
        assert pool is not None
        stay = _staying(meeting)
        me = meeting.membership.names[meeting.membership.ranks[0]]
        dealt, within = Portions(counts=(), sizes=(), steps=0), None
        if stay and self.parts is not None:
            # Nobody else would train the part of an idle worker.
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
    """Names of those that go on after a meeting, in rank order."""
    return [name for name in meeting.membership.names if name not in meeting.leaving]
