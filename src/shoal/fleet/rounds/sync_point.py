"""What the members of a sync point have reported. All of them derive the same decisions from it."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from shoal.distributed.base import Membership, SyncPoint
from shoal.errors import DivergedError, UsageError
from shoal.fleet.rounds.messages import WorkerReport
from shoal.fleet.sources.fingerprint import compare_workers
from shoal.fleet.step.checksum import DATA_MISMATCH

_CALLS = {"train": "trains", "output": "evaluates", "end": "has ended its epochs"}


@dataclass(frozen=True)
class Quorum:
    """One attempt at a sync point.

    Attributes:
        lineage: The fleet's lineage, after any healing.
    """

    sync_point: SyncPoint
    lineage: str

    @property
    def membership(self) -> Membership:
        return self.sync_point.membership

    @property
    def me(self) -> str:
        """This worker's name."""
        return self.membership.names[self.membership.ranks[0]]

    @cached_property
    def reports(self) -> dict[str, WorkerReport]:
        """Every member's report. A joiner wrote its own before it loaded the fleet's state."""
        return WorkerReport.read_all(self.sync_point)

    @cached_property
    def known(self) -> dict[str, WorkerReport]:
        """The reports of the members that arrived with the fleet's state."""
        return {name: one for name, one in self.reports.items() if one.lineage == self.lineage}

    @cached_property
    def joiners(self) -> frozenset[str]:
        """The members that have just loaded a state. At a start or a resume, that is all of them."""
        return frozenset(self.reports.keys() - self.known.keys())

    @cached_property
    def staying(self) -> list[str]:
        """The members that train on after this sync point, in rank order."""
        return [name for name in self.membership.names if name not in self.sync_point.leaving]

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether rank 0 wants to write a checkpoint."""
        return self.reports[self.membership.names[0]].checkpoint_due

    def check(self, *, step: int) -> None:
        """Raise UsageError if workers with the same state made different calls or read different data."""
        calls = {one.kind: name for name, one in self.known.items() if one.kind != "open"}
        if len(calls) > 1:
            description = " and ".join(f"{name} {_CALLS[kind]}" for kind, name in calls.items())
            raise UsageError(
                f"Workers made different calls: {description}. Call fleet.evaluate and fleet.predict on all "
                "of them, not inside `if fleet.is_primary`."
            )
        compare_workers({name: one.data_fingerprint for name, one in self.reports.items()})
        read = {(one.data_label, one.data_checksum) for one in self.known.values()}
        if len(read) > len({label for label, _ in read}):
            raise UsageError(DATA_MISMATCH.format(step=step))

    def check_losses(self, *, step: int) -> None:
        """Raise DivergedError if no worker has had a finite loss since the last sync point."""
        if self.known and all(one.diverged for one in self.known.values()):
            raise DivergedError(
                f"The loss is not finite at step {step} on all {len(self.known)} workers, in all steps "
                "since the last sync point. The last good checkpoint is kept. Resume from it with a "
                "longer warmup, or a smaller lr and keep_lr=False."
            )
