"""Choose a new worker's group and shard, and the worker that leaves in a shrink."""

from __future__ import annotations

from collections import Counter
from typing import Final

from shoal.launcher.membership import grouping
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.table import WorkerTable


class Assignment:
    """Keeps the groups, and the holders of the shards, as even as it can. Call it with the table's lock.

    Args:
        replica_size: The number of shards. A worker holds one of them for its whole life.
        by_machine: Whether a machine's workers form one group.
        machine_groups: By host, the group to which a machine returns, also across a takeover.
    """

    def __init__(
        self,
        table: WorkerTable,
        *,
        replica_size: int,
        by_machine: bool,
        machine_groups: dict[str, int | None],
    ) -> None:
        self._table = table
        self.replica_size: Final = replica_size
        self.by_machine: Final = by_machine
        self.machine_groups: Final = machine_groups

    def choose_shard(self, host: str) -> int:
        """Return the least held shard. A machine that has had a whole replica completes its own."""
        same_host = [m for m in self._table.members() if m.host == host]
        here = Counter(m.shard for m in same_host if m.active)
        everywhere = self._count_holders()
        shards = range(self.replica_size)
        if {m.shard for m in same_host} == set(shards):
            return min(shards, key=lambda shard: (here[shard], everywhere[shard]))
        return min(shards, key=lambda shard: (everywhere[shard], here[shard]))

    def choose_group(self, host: str) -> int | None:
        if self._table.groups is None:
            return None
        sizes = self._table.sizes()
        if self.by_machine:
            # A machine is never in two groups. It returns to its last group if that is still empty.
            same_host = [m for m in self._table.members() if m.host == host]
            if active := [m for m in same_host if m.active]:
                return active[-1].group
            last = self.machine_groups.get(host)
            if last in [group for group, size in enumerate(sizes) if size == 0]:
                return last
        return grouping.smallest(sizes)

    def choose_leaver(self) -> WorkerRecord:
        """Pick the newest worker of the largest group. With groups, prefer a local one.

        If the workers have start-up ranks, pick the last rank, so that the others keep theirs. Rank 0
        goes last.
        """
        large = grouping.largest(self._table.sizes())
        candidates = [m for m in self._table.active() if (m.group or 0) == large]
        holders = self._count_holders()
        candidates = [m for m in candidates if m.start_rank != 0] or candidates
        most = max(holders[m.shard] for m in candidates)
        candidates = [m for m in candidates if holders[m.shard] == most]
        candidates = [m for m in candidates if m.row.get("is_spare")] or candidates
        if self._table.groups is not None:
            candidates = [m for m in candidates if not m.host] or candidates
        return max(candidates, key=lambda m: (m.start_rank is None, m.start_rank or 0, m.index))

    def _count_holders(self) -> list[int]:
        shards = [member.shard for member in self._table.active()]
        return [shards.count(shard) for shard in range(self.replica_size)]
