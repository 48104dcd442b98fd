"""Lease samples under periodic sync. All workers compute the same leases at each sync point."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from shoal.data.allocator import LostPolicy
from shoal.data.leases import ReplicatedLeases
from shoal.distributed.base import Membership
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.rounds.dealing import Dealer, Seen
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.pool import Lease
from shoal.fleet.rounds.sync_point import Meetings, whole
from shoal.fleet.step.plan import Batching


class Accounts:
    """Commits this worker's lease at each sync point and takes the next.

    Attributes:
        lease: The current lease, or None before the first sync point.
        nominal: The global batch.
    """

    def __init__(
        self,
        rounds: Rounds,
        meetings: Meetings,
        progress: TrainingProgress,
        recorder: RunRecorder,
        lost: LostPolicy,
    ) -> None:
        self._rounds, self._meetings, self._progress = rounds, meetings, progress
        self._recorder = recorder
        self._dealer = Dealer(lost, has_parts=rounds.shards == "fixed")
        self.lease: Lease | None = None
        self.nominal = 1

    @property
    def part_count(self) -> int:
        """Number of fixed shards, or 0 if the data is shared."""
        return self._dealer.part_count

    @property
    def are_open(self) -> bool:
        """Whether any worker holds a lease."""
        pool = self._dealer.pool
        return pool is not None and bool(pool.allocator.leases)

    def state_dict(self, membership: Membership | None) -> dict[str, Any]:
        """Return the state for checkpoints and joiners."""
        return self._dealer.state_dict(self._seen(membership))

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Load the shared state, without taking over the donor's lease."""
        self._dealer.load_state_dict(values)
        self.lease = None

    def _seen(self, membership: Membership | None) -> Seen:
        if self._rounds.led is not None:
            return self._dealer.seen_by_led()
        if self.lease is None or membership is None:
            return self._dealer.seen
        return Seen(drawn={membership.names[membership.ranks[0]]: self.lease.drawn})

    def mark_led(self, *, settled: bool) -> None:
        """Record which samples the leader snapshot from this sync point was trained on."""
        led, pool = self._rounds.led_in(self._meetings.exchange), self._dealer.pool
        if led is None or pool is None:
            return
        meeting = self._meetings.present
        leader = meeting.membership.names[self._meetings.exchange.members.index(led.worker)]
        is_open = not settled and leader in pool.allocator.leases
        self._dealer.mark_led({leader: whole(meeting.notes[leader], "drawn")} if is_open else {})

    def note(self) -> dict[str, object]:
        """Return this worker's lease metadata for a sync point."""
        pool, lease = self._dealer.pool, self.lease
        return {
            "period": pool.period if pool is not None and lease is not None else "",
            "drawn": lease.drawn if lease is not None else 0,
        }

    def begin(self, samples: int) -> None:
        """Create the leases for epochs of ``samples`` samples, unless they exist."""
        self._dealer.pool = self._dealer.pool or ReplicatedLeases(samples=samples)

    def settle(self, *, together: bool, is_primary: bool, is_ending: bool) -> None:
        """End the current leases and log the sample counts.

        ``together`` means that a step ran inside the sync point and consumed the leases.
        """
        pool = self._dealer.pool
        if pool is None:
            return
        present, known = self._meetings.present, self._meetings.known
        lost = self._dealer.settle(present, known, together=together)
        if lost is not None and is_primary:
            self._recorder.account(
                step=self._progress.step,
                used=pool.allocator.used,
                discarded=pool.allocator.discarded,
                lost=lost,
                is_due=is_ending or pool.cursor % pool.samples == 0,
            )
        self.mark_led(settled=True)
        self._progress.cursor = pool.cursor

    def deal(self, cut: Batching, *, steps: int) -> int:
        """Lease ``steps`` steps and return this worker's local batch."""
        meeting = self._meetings.present
        stay = len(meeting.membership.names) - len(meeting.leaving)
        self.nominal = cut.policy.global_batch(cut.local_batch, max(1, stay))
        self.lease, size = self._dealer.deal(
            cut, meeting, nominal=self.nominal, steps=steps, period=self._progress.lineage
        )
        return size
