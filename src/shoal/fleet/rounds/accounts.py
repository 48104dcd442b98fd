"""One worker's accounts where workers meet: which samples are whose, and what the weights have seen of them."""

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
    """Settled at every meeting, before the next leases are dealt.

    Args:
        rounds: the sync rule in this process.
        meetings: of this worker.
        progress: the fleet's.
        recorder: is told what became of samples.
        lost: what becomes of samples that a lost worker drew since its last meeting.

    Attributes:
        lease: this worker's; None where it has none, as before the first meeting.
        nominal: samples of a step of all workers together.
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
        """Parts of the data; 0 where all share it."""
        return self._dealer.part_count

    @property
    def are_open(self) -> bool:
        """Whether somebody has a lease."""
        pool = self._dealer.pool
        return pool is not None and bool(pool.allocator.leases)

    # -- the state ------------------------------------------------------------------------------------

    def state_dict(self, membership: Membership | None) -> dict[str, Any]:
        """For newcomers and checkpoints; ``membership``: the present one, None before the first."""
        return self._dealer.state_dict(self._seen(membership))

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """The inverse of :meth:`state_dict`; a lease is nobody else's."""
        self._dealer.load_state_dict(values)
        self.lease = None

    def _seen(self, membership: Membership | None) -> Seen:
        """What a snapshot's weights have seen: this worker's, unless a leader's go in."""
        if self._rounds.led is not None:
            return self._dealer.seen_by_led()
        if self.lease is None or membership is None:
            return self._dealer.seen
        return Seen(drawn={membership.names[membership.ranks[0]]: self.lease.drawn})

    def mark_led(self, *, settled: bool) -> None:
        """Note what a leader's weights have seen that were brought to all in the present meeting.

        Args:
            settled: whether its lease has been.
        """
        led, pool = self._rounds.led_in(self._meetings.exchange), self._dealer.pool
        if led is None or pool is None:
            return
        meeting = self._meetings.present
        leader = meeting.membership.names[self._meetings.exchange.members.index(led.worker)]
        is_open = not settled and leader in pool.allocator.leases
        self._dealer.mark_led({leader: whole(meeting.notes[leader], "drawn")} if is_open else {})

    # -- in a meeting ---------------------------------------------------------------------------------

    def note(self) -> dict[str, object]:
        """What this worker tells the others of its lease."""
        pool, lease = self._dealer.pool, self.lease
        return {
            "period": pool.period if pool is not None and lease is not None else "",
            "drawn": lease.drawn if lease is not None else 0,
        }

    def begin(self, samples: int) -> None:
        """The first meeting that deals leases: an epoch has so many samples."""
        self._dealer.pool = self._dealer.pool or ReplicatedLeases(samples=samples)

    def settle(self, *, together: bool, is_primary: bool, is_ending: bool) -> None:
        """End the leases of the last meeting, and write down what became of all samples.

        Args:
            together: a step was made within the meeting: what was leased has been drawn.
            is_primary: whether this worker speaks for the fleet.
            is_ending: whether no more will be leased.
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
        """Take this worker's next lease, of so many steps; the samples of its full step."""
        meeting = self._meetings.present
        stay = len(meeting.membership.names) - len(meeting.leaving)
        self.nominal = cut.policy.global_batch(cut.local_batch, max(1, stay))
        self.lease, size = self._dealer.deal(
            cut, meeting, nominal=self.nominal, steps=steps, period=self._progress.lineage
        )
        return size
