"""Lease samples under periodic sync. All workers compute the same leases at each sync point."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, islice
from typing import Any, cast

from shoal.data.allocator import LostPolicy, Span, span_length
from shoal.data.leases import ReplicatedLeases
from shoal.data.shards import shard_span
from shoal.data.shares import shares
from shoal.distributed.base import Membership, SyncPoint
from shoal.errors import UsageError
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.sync_point import SyncPointRunner, read_int
from shoal.fleet.source import BatchSource
from shoal.fleet.step.plan import Batching, StepPlan


class PeriodicLeaseClient:
    """Commits this worker's lease at each sync point and takes the next.

    Attributes:
        lease: The current lease, or None before the first sync point.
        global_batch: The global batch.
    """

    def __init__(
        self,
        rounds: SyncDriver,
        sync_points: SyncPointRunner,
        progress: TrainingProgress,
        recorder: RunRecorder,
        lost: LostPolicy,
    ) -> None:
        self._rounds, self._sync_points, self._progress = rounds, sync_points, progress
        self._recorder = recorder
        self._assigner = LeaseAssigner(lost, has_shards=rounds.shards == "fixed")
        self.lease: WorkerLease | None = None
        self.global_batch = 1
        self._latest_round: SyncPoint | None = None
        self._has_own_weights = False  # whether it has passed a sync point since it loaded a state

    @property
    def shard_count(self) -> int:
        """Number of fixed shards, or 0 if the data is shared."""
        return self._assigner.shard_count

    def state_dict(self, membership: Membership | None) -> dict[str, Any]:
        """Return the state for checkpoints and joiners."""
        return self._assigner.state_dict(self._seen(membership))

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Load the shared state, without taking over the donor's lease."""
        self._assigner.load_state_dict(values)
        self.lease, self._has_own_weights = None, False

    def _seen(self, membership: Membership | None) -> SnapshotCoverage:
        if self._rounds.leader_snapshot is not None:
            return self._assigner.leader_coverage()
        if self.lease is None or membership is None:
            return self._assigner.seen
        own = {membership.names[membership.ranks[0]]: self.lease.drawn}
        return SnapshotCoverage(drawn={**self._assigner.seen.drawn, **own})

    def record_round(self) -> None:
        """Record that the weights now contain the peers' updates, even if the sync point fails later."""
        self._latest_round = present = self._sync_points.present
        drawn = self._assigner.count_drawn(present, self._sync_points.known)
        if drawn:
            self._assigner.seen = SnapshotCoverage(drawn=drawn)

    def record_leader(self, *, committed: bool) -> None:
        """Record which samples the leader snapshot from this sync point was trained on."""
        exchange, pool = self._sync_points.exchange, self._assigner.pool
        snapshot = self._rounds.leader_from(exchange)
        if snapshot is None or pool is None:
            return
        sync_point = self._sync_points.present
        leader = sync_point.membership.names[exchange.members.index(snapshot.worker)]
        is_open = not committed and leader in pool.allocator.leases
        drawn = {leader: read_int(sync_point.notes[leader], "drawn")} if is_open else {}
        self._assigner.record_leader(self._merged | drawn)

    @property
    def _merged(self) -> dict[str, int]:
        """Samples of the current leases that reached these weights through a round or a loaded state."""
        return {name: count for name, count in self._assigner.seen.drawn.items() if count}

    def metadata(self) -> dict[str, object]:
        """Return this worker's lease metadata for a sync point."""
        pool, lease = self._assigner.pool, self.lease
        # With a parameter server, a joiner may replace the weights that it copied.
        has_merged = self._merged and self._rounds.rule.center_at != "server"
        return {
            **({"merged": self._merged} if has_merged else {}),
            "period": pool.period if pool is not None and (lease or self._has_own_weights) else "",
            "drawn": lease.drawn if lease is not None else 0,
        }

    def begin(self, samples: int) -> None:
        """Create the leases for epochs of ``samples`` samples, unless they exist."""
        self._assigner.pool = self._assigner.pool or ReplicatedLeases(samples=samples)

    def commit(self, *, together: bool, is_primary: bool, is_ending: bool) -> None:
        """End the current leases and log the sample counts.

        ``together`` means that a step ran inside the sync point and consumed the leases.
        """
        pool = self._assigner.pool
        if pool is None:
            return
        present, known = self._sync_points.present, self._sync_points.known
        averages = self._rounds.rule.period is not None and self._rounds.default_output == "mean"
        awaits_round = averages and not together and self._latest_round is not present
        lost = self._assigner.commit(present, known, together=together, awaits_round=awaits_round)
        if lost is not None and is_primary:
            self._recorder.account(
                step=self._progress.step,
                used=pool.allocator.used,
                discarded=pool.allocator.discarded,
                lost=lost,
                is_due=is_ending or (pool.cursor + pool.skipped) % pool.samples == 0,
            )
        self._has_own_weights = True
        self.record_leader(committed=True)
        self._progress.cursor = pool.cursor

    @property
    def staying_workers(self) -> int:
        """The workers that train on after this sync point, at least 1."""
        return max(1, len(_staying(self._sync_points.present)))

    @property
    def leased_samples(self) -> int:
        """The samples in all workers' current leases."""
        pool = self._assigner.pool
        return sum(map(span_length, pool.allocator.leases.values())) if pool else 0

    @property
    def first_free_offset(self) -> int:
        """The offset in the epoch before which every sample is accounted for."""
        pool = self._assigner.pool
        assert pool is not None
        return pool.allocator.free[0][0] % pool.samples

    def skip_rest(self, *, is_primary: bool) -> None:
        """End the epoch early and log the sample counts."""
        pool = self._assigner.pool
        assert pool is not None
        pool.skip_rest()
        self._progress.end_epoch()
        if is_primary:
            counts = {"used": pool.allocator.used, "discarded": pool.allocator.discarded}
            self._recorder.account(step=self._progress.step, **counts, lost=0, is_due=True)

    def assign(self, source: BatchSource, *, steps: int) -> int:
        """Lease ``steps`` steps and return this worker's local batch."""
        sync_point, batching, workers = (
            self._sync_points.present,
            source.batching,
            self.staying_workers,
        )
        self.global_batch = batching.policy.global_batch(batching.local_batch, workers)
        free = None
        if steps and source.reader.settings.samples_batches and _staying(sync_point):
            self.lease, size = self._assigner.assign_batches(
                source, sync_point, steps=steps, period=self._progress.lineage
            )
            return size
        if steps and source.ends_early:
            free = source.count_next(steps * self.global_batch, workers)
        self.lease, size = self._assigner.assign(
            batching,
            sync_point,
            global_batch=self.global_batch,
            steps=steps,
            period=self._progress.lineage,
            free=free,
        )
        return size


def plan_local_step(
    lease: WorkerLease, membership: Membership, *, start: int, global_batch: int
) -> StepPlan:
    """Plan a lease's next local step, given the global sample count ``start`` and global batch."""
    micro_batches = lease.next_step()
    return StepPlan(
        membership=membership,
        start=start,
        stop=start + span_length(micro_batches),
        global_batch=global_batch,
        micro_batches=micro_batches,
        shares=(len(micro_batches),),
        has_idle_workers=False,
    )


@dataclass(frozen=True, kw_only=True)
class SnapshotCoverage:
    """Which samples a snapshot's weights were trained on.

    Attributes:
        drawn: Samples of each worker's current lease.
        missed: Samples counted as used, but trained after the snapshot.
    """

    drawn: Mapping[str, int]
    missed: int = 0


class LeaseAssigner:
    """Ends and assigns leases deterministically from a sync point's metadata.

    Attributes:
        seen: What this worker's weights contain, apart from the steps of its current lease.
    """

    def __init__(self, lost: LostPolicy, *, has_shards: bool = False) -> None:
        self._lost: LostPolicy = lost
        self.pool: ReplicatedLeases | None = None
        self.parts = ShardAssignment() if has_shards else None
        self.seen = SnapshotCoverage(drawn={})
        self._leader_progress: tuple[str, int, Mapping[str, int]] = ("", 0, {})
        # Used samples whose updates have not been in a round yet, by worker.
        self._unshared: dict[str, int] = {}

    @property
    def shard_count(self) -> int:
        """Number of fixed shards, or 0 if the data is shared."""
        return 0 if self.parts is None else self.parts.count

    def record_leader(self, drawn: Mapping[str, int]) -> None:
        """Record the progress of a new leader snapshot."""
        pool = self.pool
        assert pool is not None
        self._leader_progress = (pool.period, pool.allocator.used, drawn)

    def leader_coverage(self) -> SnapshotCoverage:
        """Return the samples that the latest leader snapshot was trained on."""
        pool, (period, used, drawn) = self.pool, self._leader_progress
        if pool is None:
            return SnapshotCoverage(drawn={})
        if period == pool.period:
            return SnapshotCoverage(drawn=drawn)
        return SnapshotCoverage(drawn={}, missed=pool.allocator.used - used - sum(drawn.values()))

    def state_dict(self, seen: SnapshotCoverage) -> dict[str, Any]:
        """Return the state to store with weights that were trained on ``seen``."""
        pool = None if self.pool is None else self.pool.state_dict()
        parts = None if self.parts is None else self.parts.state_dict()
        state = {"pool": pool, "parts": parts, "drawn": dict(seen.drawn), "missed": seen.missed}
        return state | ({"unshared": dict(self._unshared)} if self._unshared else {})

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
            self.parts = ShardAssignment.from_state(parts)
        drawn = {str(name): int(count) for name, count in values["drawn"].items()}
        self.seen = SnapshotCoverage(drawn=drawn, missed=int(values.get("missed", 0)))
        self._unshared = dict(values.get("unshared", {}))

    def commit(
        self,
        sync_point: SyncPoint,
        known: Sequence[str],
        *,
        together: bool,
        awaits_round: bool = False,
    ) -> int | None:
        """End the current leases.

        Args:
            known: The workers that arrived with their own state.
            together: Whether a step inside the sync point consumed the leases.
            awaits_round: Whether the updates reach the peers only in a later round. If their worker is
                gone by then, the samples are discarded, since their epoch may be over.

        Returns:
            The number of samples discarded, or None if there are none and no leaseholder is present.
        """
        pool = self.pool
        assert pool is not None
        discarded_before = pool.allocator.discarded
        drawn = self.count_drawn(sync_point, known, together=together)
        if drawn:
            pool.commit(drawn, lost=self._lost)
        else:  # no leaseholder is present, so the state comes from a checkpoint
            pool.resume(self.seen.drawn, self.seen.missed)
        surviving = drawn or self.seen.drawn
        pool.discard_used(sum(n for name, n in self._unshared.items() if name not in surviving))
        self._unshared = {
            name: self._unshared.get(name, 0) + count
            for name, count in drawn.items()
            if awaits_round and sync_point.notes.get(name, {}).get("since")
        }
        membership = sync_point.membership
        self.seen = SnapshotCoverage(drawn={membership.names[membership.ranks[0]]: 0})
        stay = _staying(sync_point)
        if self.parts is not None and stay:
            self.parts.assign(stay)
            self.parts.discard_abandoned(pool)
        lost = pool.allocator.discarded - discarded_before
        return lost if drawn or lost else None

    def count_drawn(
        self, sync_point: SyncPoint, known: Sequence[str], *, together: bool = False
    ) -> dict[str, int]:
        """Count the samples of each lease whose updates a present worker has.

        That includes a failed worker's, if a joiner copied its weights or a round merged them in an
        earlier attempt at this sync point. The result is empty if no leaseholder is present.
        """
        pool, notes = self.pool, sync_point.notes
        if pool is None or not (here := [n for n in known if notes[n]["period"] == pool.period]):
            return {}
        if together:
            leases = pool.allocator.leases
            return {name: span_length(leases.get(name, ())) for name in here}
        drawn: dict[str, int] = {}
        for name in known:
            drawn |= cast("dict[str, int]", notes[name].get("merged", {}))
        return drawn | {name: read_int(notes[name], "drawn") for name in here}

    def assign(
        self,
        batching: Batching,
        sync_point: SyncPoint,
        *,
        global_batch: int,
        steps: int,
        period: str,
        free: int | None = None,
    ) -> tuple[WorkerLease, int]:
        """Assign ``steps`` steps to all staying workers. Return this worker's lease and local batch.

        ``free`` limits the samples, for an epoch that ends early.
        """
        pool = self.pool
        assert pool is not None
        stay = _staying(sync_point)
        me = sync_point.membership.names[sync_point.membership.ranks[0]]
        plan, within = LeasePlan(counts=(), sizes=(), steps=0), None
        if stay and self.parts is not None:
            # Give every worker a batch, since no other worker would train its shard.
            least = min(global_batch, batching.micro_batch)
            sizes = [
                size or least for size in step_sizes(global_batch, batching.micro_batch, len(stay))
            ]
            plan = self.parts.portions(stay, pool, steps=steps, sizes=sizes)
            within = [self.parts.span(name, pool) for name in stay]
        elif stay:
            plan = plan_leases(
                pool.count_free() if free is None else free,
                steps=steps,
                global_batch=global_batch,
                micro_batch=batching.micro_batch,
                workers=len(stay),
            )
        pool.assign(stay, plan.counts, period=period, within=within)
        size = plan.sizes[stay.index(me)] if me in stay else 0
        spans = pool.allocator.leases.get(me, [])
        return WorkerLease(
            spans, size=size, micro_batch=batching.micro_batch, steps=plan.steps
        ), size

    def assign_batches(
        self, source: BatchSource, sync_point: SyncPoint, *, steps: int, period: str
    ) -> tuple[WorkerLease, int]:
        """As :meth:`assign`, in units of a batch sampler's batches."""
        pool, stay = self.pool, _staying(sync_point)
        assert pool is not None
        me = sync_point.membership.names[sync_point.membership.ranks[0]]
        per_step = source.batching.count_micro_batches(len(stay))
        free = list(islice(source.sampled_batches(pool.allocator.free), steps * per_step))
        plan = plan_leases(
            len(free), steps=steps, global_batch=per_step, micro_batch=1, workers=len(stay)
        )
        batches = iter(free)
        leased = [list(islice(batches, count)) for count in plan.counts]
        pool.assign(stay, [span_length(spans) for spans in leased], period=period)
        own, size = (leased[stay.index(me)], plan.sizes[stay.index(me)]) if me in stay else ([], 0)
        lease = WorkerLease(own, size=size, micro_batch=None, steps=plan.steps)
        return lease, size * source.batching.micro_batch


def _staying(sync_point: SyncPoint) -> list[str]:
    return [name for name in sync_point.membership.names if name not in sync_point.leaving]


@dataclass
class ShardAssignment:
    """Maps workers to shards under ``shards="fixed"``.

    There is one shard per worker at the first sync point. A joiner takes the lowest shard with the fewest
    holders, so it continues an abandoned shard or splits one with its holder. An epoch ends when all held
    shards are finished, and the rest of any abandoned shard is discarded.

    Example:
        >>> parts = ShardAssignment()
        >>> parts.assign(["w0", "w1", "w2"])
        >>> parts.assign(["w0", "w2", "w3", "w4"])
        >>> parts.held
        {'w0': 0, 'w2': 2, 'w3': 1, 'w4': 0}
    """

    count: int = 0
    held: dict[str, int] = field(default_factory=dict[str, int])

    def assign(self, names: Sequence[str]) -> None:
        """Update the assignment for the current workers, given in rank order."""
        self.count = self.count or len(names)
        self.held = {name: part for name, part in self.held.items() if name in names}
        for name in names:
            if name not in self.held:
                having = list(self.held.values())
                self.held[name] = min(
                    range(self.count), key=lambda part: (having.count(part), part)
                )

    def span(self, name: str, pool: ReplicatedLeases) -> Span:
        """Return the positions of a worker's shard in the current epoch."""
        start, stop = shard_span(self.held[name], n=pool.samples, parts=self.count)
        first = pool.epoch * pool.samples
        return first + start, first + stop

    def discard_abandoned(self, pool: ReplicatedLeases) -> None:
        """Discard the rest of the epoch once all held shards are finished."""
        spans = [self.span(name, pool) for name in self.held]
        if spans and not any(pool.count_free(span) for span in spans):
            pool.allocator.discard(pool.epoch_span)

    def portions(
        self, names: Sequence[str], pool: ReplicatedLeases, *, steps: int, sizes: Sequence[int]
    ) -> LeasePlan:
        """Plan up to ``steps`` local batches of ``sizes`` from each worker's shard."""
        left: dict[int, int] = {}
        counts: list[int] = []
        for name, size in zip(names, sizes, strict=True):
            part = self.held[name]
            if part not in left:
                left[part] = pool.count_free(self.span(name, pool))
            counts.append(min(steps * size, left[part]))
            left[part] -= counts[-1]
        most = max((-(-c // max(1, s)) for c, s in zip(counts, sizes, strict=True)), default=0)
        return LeasePlan(counts=tuple(counts), sizes=tuple(sizes), steps=most)

    def state_dict(self) -> dict[str, object]:
        """Encode as JSON values."""
        return {"count": self.count, "held": dict(self.held)}

    @classmethod
    def from_state(cls, values: Mapping[str, object]) -> ShardAssignment:
        """Decode the result of :meth:`state_dict`."""
        held = values["held"]
        assert isinstance(held, Mapping)
        return cls(
            count=int(str(values["count"])),
            held={str(name): int(str(part)) for name, part in held.items()},
        )


@dataclass(frozen=True, kw_only=True)
class LeasePlan:
    """Each rank's sample count and local batch, and the steps that the longest lease takes."""

    counts: tuple[int, ...]
    sizes: tuple[int, ...]
    steps: int


def plan_leases(
    free: int, *, steps: int, global_batch: int, micro_batch: int, workers: int
) -> LeasePlan:
    """Split up to ``steps`` steps of the ``free`` samples between ranks, as all-reduce would.

    The last step of an epoch is short, so some ranks may have no samples in it.

    Example:
        >>> plan_leases(20, steps=8, global_batch=8, micro_batch=4, workers=2)
        LeasePlan(counts=(12, 8), sizes=(4, 4), steps=3)
    """
    sizes = step_sizes(global_batch, micro_batch, workers)
    full = min(steps, free // global_batch)
    rest = free - full * global_batch if full < steps else 0
    last = _cap_counts(step_sizes(rest, micro_batch, workers), sizes)
    counts = tuple(full * size + more for size, more in zip(sizes, last, strict=True))
    return LeasePlan(counts=counts, sizes=sizes, steps=full + (rest > 0))


def step_sizes(samples: int, micro_batch: int, workers: int) -> tuple[int, ...]:
    """Return each rank's share of a step."""
    return tuple(
        sum(len(piece) for piece in plan) for plan in shares(samples, micro_batch, workers)
    )


def _cap_counts(counts: Sequence[int], capacity: Sequence[int]) -> list[int]:
    """Cap each rank at its local batch, which a short step's micro-batch split can exceed."""
    fitted = [min(count, most) for count, most in zip(counts, capacity, strict=True)]
    over = sum(counts) - sum(fitted)
    for rank, most in enumerate(capacity):
        more = min(over, most - fitted[rank])
        fitted[rank] += more
        over -= more
    return fitted


class WorkerLease:
    """One worker's leased positions, split into steps of ``size``. Trailing steps may be empty.

    Without ``micro_batch``, each span is one micro-batch and ``size`` counts spans.
    """

    def __init__(
        self, spans: Sequence[Span], *, size: int, micro_batch: int | None, steps: int
    ) -> None:
        self._todo = list(_split_steps(spans, max(1, size), micro_batch))
        self._ends = [0, *accumulate(span_length(micro_batches) for micro_batches in self._todo)]
        self.steps = steps
        self.done = 0

    @property
    def drawn(self) -> int:
        """Samples in the completed steps."""
        return self._ends[min(self.done, len(self._todo))]

    @property
    def is_over(self) -> bool:
        """Whether all steps are done."""
        return self.done >= self.steps

    @property
    def has_samples(self) -> bool:
        """Whether the next step has samples."""
        return self.done < len(self._todo)

    def next_step(self) -> tuple[Span, ...]:
        """Return the micro-batches of the next step."""
        return tuple(self._todo[self.done]) if self.has_samples else ()

    def after(self, index: int) -> list[Span]:
        """Return the micro-batches to prefetch after number ``index`` of the next step."""
        rest = [piece for micro_batches in self._todo[self.done + 1 :] for piece in micro_batches]
        return [*self.next_step()[index + 1 :], *rest]


def _split_steps(spans: Sequence[Span], size: int, micro_batch: int | None) -> list[list[Span]]:
    if micro_batch is None:
        return [list(spans[i : i + size]) for i in range(0, len(spans), size)]
    steps: list[list[Span]] = []
    capacity = 0
    for start, stop in spans:
        while start < stop:
            if not capacity:
                steps.append([])
                capacity = size
            end = min(stop, start + min(capacity, micro_batch - (size - capacity) % micro_batch))
            steps[-1].append((start, end))
            capacity -= end - start
            start = end
    return steps
