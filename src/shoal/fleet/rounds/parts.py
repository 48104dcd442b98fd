"""``shards="fixed"``: each worker trains its own part of the data, the same samples in every epoch.

There are as many parts as workers at the first meeting. Whoever is gone leaves its part as it is. A newcomer
takes the part that fewest workers have, the lowest of these: one that was left, if there is any, and goes on
in it; else it shares a part, each sample of which is then still trained by one of the two. When all that have
a part are through with it, the epoch is over: what is left of parts that nobody has is discarded and counted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from shoal.data.allocator import Span
from shoal.data.leases import ReplicatedLeases
from shoal.data.parts import part_span
from shoal.fleet.rounds.pool import Portions


@dataclass
class Parts:
    """Maps workers to shards under ``shards="fixed"``.

    There is one shard per worker at the first sync point. A joiner takes the lowest shard with the fewest
    holders, so it continues an abandoned shard or splits one with its holder. An epoch ends when all held
    shards are finished, and the rest of any abandoned shard is discarded.

    Example:
        >>> parts = Parts()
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
        start, stop = part_span(self.held[name], n=pool.samples, parts=self.count)
        first = pool.epoch * pool.samples
        return first + start, first + stop

    def forsake(self, pool: ReplicatedLeases) -> None:
        """Discard the rest of the epoch once all held shards are finished."""
        spans = [self.span(name, pool) for name in self.held]
        if spans and not any(pool.count_free(span) for span in spans):
            pool.allocator.discard(pool.epoch_span)

    def portions(
        self, names: Sequence[str], pool: ReplicatedLeases, *, steps: int, sizes: Sequence[int]
    ) -> Portions:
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
        return Portions(counts=tuple(counts), sizes=tuple(sizes), steps=most)

    def state_dict(self) -> dict[str, object]:
        """Encode as JSON values."""
        return {"count": self.count, "held": dict(self.held)}

    @classmethod
    def from_state(cls, values: Mapping[str, object]) -> Parts:
        """Decode the result of :meth:`state_dict`."""
        held = values["held"]
        assert isinstance(held, Mapping)
        return cls(
            count=int(str(values["count"])),
            held={str(name): int(str(part)) for name, part in held.items()},
        )
