"""Compare a scenario of ``shoal check`` with a reference, and decide what each difference means."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from shoal.check import across_sizes, causes, comparison
from shoal.check.comparison import ERROR, LOSS, LR, SAMPLES, STATE, Difference, join_names
from shoal.check.hazards import Hazard
from shoal.check.report import CheckReport
from shoal.check.scenarios import (
    Outcome,
)
from shoal.check.trace import FILE, FRAMEWORK, RANK, REPEATED, VARIABLE, Row

if TYPE_CHECKING:
    from shoal.check.left_files import LeftFiles

_MAY_HOLD_TIMERS = ("registered", RANK, FRAMEWORK, VARIABLE)


@dataclass
class Reference:
    """An undisturbed run that others are compared with.

    Attributes:
        repeat: the same run again, once a difference has made that necessary.
        body_actions: what its loop body did once for each micro-batch.
        unrepeatable: the first step at which each quantity and entry differs in that run.
    """

    workers: int
    steps: list[Row]
    files: LeftFiles | None
    body_actions: list[Row] = field(default_factory=list[Row])
    repeat: Outcome | None = None
    unrepeatable: dict[tuple[str, str], int] | None = None


def _is_edited_after_resize(difference: Difference, reference: Reference, outcome: Outcome) -> bool:
    return (
        difference.is_statistic
        and comparison.has_edited_statistics(outcome.steps, difference.step)
        and not comparison.has_edited_statistics(reference.steps, difference.step)
    )


@dataclass
class RunFacts:
    """What the scenarios have found out about the script so far.

    Attributes:
        setup: The first worker's description of its fleet and data.
        two_workers: The steps of an undisturbed run on two workers.
        imposes_batch: Whether the scenarios have the check's own global batch.
        held_policy, held_samples: The name of the user's policy if that holds the batch, and its samples.
    """

    allows_fsdp: bool
    setup: Row = field(default_factory=dict)
    reference: Reference = field(default_factory=lambda: Reference(1, [], None))
    two_workers: list[Row] = field(default_factory=list[Row])
    has_own_randomness: bool = False
    imposes_batch: bool = False
    held_policy: str = ""
    held_samples: int = 0


class Judge:
    """Writes the differences, with their causes, and the verdict into the report.

    Args:
        repeat: Returns a second run of a reference, which it launches at the first call.

    Attributes:
        skipped, skipped_across_workers: Quantities and state entries that cannot be compared at all, or
            across worker counts.
    """

    def __init__(
        self, report: CheckReport, facts: RunFacts, repeat: Callable[[Reference], Outcome]
    ) -> None:
        self.report = report
        self._facts = facts
        self._repeat = repeat
        self.skipped: set[str] = set()
        self.skipped_across_workers = {RANK}
        self._split_entries: set[tuple[str, str]] | None = None
        self._statistics_follow_size = False
        # Variables that differed after a restart, until the script set them again.
        self._temporaries: set[str] = set()
        self._temporary_parts: set[str] = set()
        self._doubtful_files: set[str] = set()

    def summarize(self) -> None:
        """Say what was compared, after the last scenario."""
        report = self.report
        if self._temporaries and report.difference is None:
            text = (
                f"After a restart, {join_names(sorted(self._temporaries))} had other values "
                "until the next step or epoch. That changed nothing else that was compared. Register "
                "what you need, and name the rest in fleet.ignore_state."
            )
            self.warn(Hazard("note", text))
        if self._temporary_parts and report.difference is None:
            text = (
                f"After a restart, {join_names(sorted(self._temporary_parts))} had another value until "
                "the loop set it again. That changed nothing else that was compared."
            )
            self.warn(Hazard("note", text))
        if (
            self._facts.held_policy == "split"
        ):  # A batch's digest has no counterpart of another size.
            self.skipped_across_workers.add(SAMPLES)
        compared = [name for name in (SAMPLES, LR, LOSS, STATE) if name not in self.skipped]
        report.compared = [name for name in compared if name not in self.skipped_across_workers]
        report.compared_at_one_size = [name for name in compared if name not in report.compared]

    def warn(self, *found: Hazard) -> None:
        self.report.warnings = list(dict.fromkeys([*self.report.warnings, *found]))

    def conclude(self, verdict: str, difference: Difference, scenario: str | None = None) -> None:
        report = self.report
        report.verdict = verdict
        report.differences.append(replace(difference, scenario=scenario or report.scenarios[-1]))
        report.difference = report.differences[0]
        report.scenario = report.difference.scenario

    def _is_listed(self, difference: Difference) -> bool:
        return any(difference.subject == other.subject for other in self.report.differences)

    def _skip(self, names: set[str], reason: str, *, is_inconclusive: bool = False) -> None:
        self.skipped |= names
        self.warn(Hazard("note", reason))
        if is_inconclusive and not self.report.differences:
            self.report.verdict = "inconclusive"

    def skip_expected_differences(self) -> None:
        if rule := self._facts.setup["sync_rule"]:
            self._skip(
                {LR, LOSS, STATE},
                f"Under {rule} the weights depend on the workers by design. To compare them, check "
                "the script with the default sync rule too.",
            )
        if self._rounds_differently:
            # Nor are the losses of a split batch comparable, if they are sums.
            self.skipped_across_workers |= {LOSS} if self._facts.held_policy else {LOSS, STATE}
        if not self._facts.setup["has_fixed_order"]:
            self._skip(
                {SAMPLES, LOSS, STATE},
                'With replayable=False, worker_data= or shards="fixed", the samples depend '
                "on the workers.",
            )
        if not self._facts.held_policy:
            for row in self._facts.reference.steps:
                self.skipped_across_workers.update(row.get("changed_buffers", ()))
        effects = across_sizes.list_batch_effects(self._facts.reference.steps)
        if self._facts.held_policy == "split" and across_sizes.LOCAL_NORM in effects:
            self._skip_weights_across_sizes(effects)  # Its effect may be small, but is never zero.

    def _skip_weights_across_sizes(self, effects: Sequence[str]) -> None:
        self.skipped_across_workers |= {LOSS, STATE}
        self.report.not_checked.append(
            f"the weights on another number of workers. They differ, because {' and '.join(effects)}. "
            "To find other causes, check the script without that"
        )

    @property
    def _rounds_differently(self) -> bool:
        """Whether runs of different sizes add more than two terms, whose sum depends on their order."""
        has_own_batch = bool(self._facts.held_policy) and not self._facts.imposes_batch
        return self._facts.allows_fsdp or self._facts.held_policy == "split" or has_own_batch

    def agrees(self, reference: Reference, outcome: Outcome, error: Difference | None) -> bool:
        """Compare the latest scenario with a reference, and list its new differences.

        Returns:
            Whether training agrees. If it does not, all later differences may be consequences.
        """
        scenario = self.report.scenarios[-1]
        has_other_size = any(row["workers"] != reference.workers for row in outcome.steps)
        restarts = comparison.list_restarts(outcome.steps)
        for difference in self._list_differences(reference, outcome, has_other_size):
            if error is not None and error.step <= difference.step:
                break
            if self._is_listed(difference):
                continue
            if self._is_temporary(difference, reference, outcome, has_other_size=has_other_size):
                continue
            if has_other_size and _is_edited_after_resize(difference, reference, outcome):
                cause = causes.STATISTICS_FOLLOW_SIZE
                self.conclude("different", replace(difference, cause=cause), scenario)
                self._statistics_follow_size = True
                continue
            earlier = [row for row in restarts if row["step"] <= difference.step]
            if self._is_excused(difference, reference, has_other_size=has_other_size):
                continue
            if has_other_size and not earlier and self._is_imposed(difference, outcome):
                continue
            cause = self._explain(difference, reference, outcome, earlier)
            if has_other_size and cause != causes.NOT_REPEATABLE:
                cause = self._explain_by_policy(difference, outcome) or cause
            self.conclude("different", replace(difference, cause=cause), scenario)
            if not difference.is_beside_weights:
                return False
        has_other_steps = self._facts.setup["sync_rule"] or (
            has_other_size and not self._facts.imposes_batch
        )
        if error is None and outcome.last_step < self.report.steps and not has_other_steps:
            error = Difference(
                step=outcome.last_step + 1,
                quantity=ERROR,
                detail=outcome.message
                or f"training ended, instead of after step {self.report.steps}",
            )
        if error is not None:
            self.conclude("different", error, scenario)
            return False
        if self._facts.held_policy == "constant":
            self._judge_repeats(outcome, scenario)
        # Variables and files may depend on the workers, but not on a restart.
        if restarts and not has_other_size and STATE not in self.skipped:
            self._temporaries.update(self._name_unequal_variables(reference, outcome.steps))
            self._compare_files(reference, outcome, scenario)
        return True

    def _list_differences(
        self, reference: Reference, outcome: Outcome, has_other_size: bool
    ) -> Iterator[Difference]:
        """Yield the differences in order, except in what the caller has stopped comparing meanwhile."""

        def list_skipped() -> set[str]:
            return self.skipped | (self.skipped_across_workers if has_other_size else set())

        for found in comparison.list_differences(
            reference.steps,
            outcome.steps,
            list_skipped(),
            rounds_differently=has_other_size and self._rounds_differently,
        ):
            if list_skipped().isdisjoint((found.quantity, found.name)):
                yield found

    def _is_temporary(
        self,
        difference: Difference,
        reference: Reference,
        outcome: Outcome,
        *,
        has_other_size: bool,
    ) -> bool:
        """Whether it is in a part that the loop overwrites in each step. Its effects are still compared."""
        if not difference.name.startswith(("registered", RANK)):
            return False
        if has_other_size and difference.subject in self._temporary_parts:
            return True
        is_temporary = comparison.is_set_again(difference, reference.steps, outcome.steps)
        if is_temporary:
            self._temporary_parts.add(difference.subject)
        return is_temporary

    def _explain_by_policy(self, difference: Difference, outcome: Outcome) -> str:
        """Return the cause of a difference between sizes, if the way to hold the batch explains it."""
        if not self._facts.held_policy or difference.quantity == SAMPLES:
            return ""
        if self._facts.held_policy == "constant" and (repeats := self._list_repeats(outcome)):
            return self._explain_repeat(repeats[0])
        if (difference.quantity, difference.name) in comparison.list_split_entries(
            self._facts.two_workers
        ):
            return ""  # It differs between the ranks of one run.
        if self._facts.held_policy == "split":
            return causes.SPLIT_FOLLOWS_SIZE
        return self._explain_repeat(None)

    def _list_repeats(self, outcome: Outcome) -> list[Row]:
        """Return what a loop body did for each micro-batch, in a scenario or in a reference on one worker."""
        return outcome.of_kind("repeat") or self._facts.reference.body_actions

    def _explain_repeat(self, repeat: Row | None) -> str:
        return causes.explain_repeat(
            repeat, self._facts.held_samples if self._facts.setup["can_split"] else None
        )

    def _judge_repeats(self, outcome: Outcome, scenario: str) -> None:
        """Report a repeated loop body, although the steps that were compared agree."""
        repeats = self._list_repeats(outcome)
        if not repeats or any(
            found.cause == self._explain_repeat(repeats[0]) for found in self.report.differences
        ):
            return
        repeat = across_sizes.find_lasting_repeat(repeats)
        if (
            STATE in self.skipped | self.skipped_across_workers
        ):  # Nothing shows that it is harmless.
            repeat = repeat or repeats[0]
        if repeat is None:
            text = "The compared steps agree, but other results may depend on the workers."
            self.warn(Hazard("held_batch", f"{text} {self._explain_repeat(repeats[0])}"))
            return
        found = Difference(
            step=repeat["step"],
            quantity=STATE,
            worker=repeat["worker"],
            name=f"{REPEATED} body",
            detail=f"on one worker, the script {repeat['action']}, for each of a step's batches",
            cause=self._explain_repeat(repeat),
        )
        if not self._is_listed(found):
            self.conclude("different", found, scenario)

    def _name_unequal_variables(self, reference: Reference, steps: Sequence[Row]) -> list[str]:
        """Return the variables that differ in some steps, other than those known to differ in any run."""
        repeated = reference.repeat.steps if reference.repeat else []
        unrepeatable = comparison.name_unequal_variables(reference.steps, repeated)
        names = comparison.name_unequal_variables(reference.steps, steps)
        return [name for name in names if name not in unrepeatable]

    def _explain(
        self,
        difference: Difference,
        reference: Reference,
        outcome: Outcome,
        restarts: Sequence[Row],
    ) -> str:
        """Return the likely cause. ``restarts`` has the first steps of the new workers up to then."""
        if self._repeat_differs(difference, reference):
            return causes.NOT_REPEATABLE
        if self._split_entries is None:
            self._split_entries = comparison.list_split_entries(self._facts.two_workers)
        is_split = (difference.quantity, difference.name) in self._split_entries
        cause = causes.likely_cause(difference, after_restart=bool(restarts), is_split=is_split)
        if not restarts or any(row["workers"] != reference.workers for row in outcome.steps):
            return cause
        is_entry = difference.is_beside_weights and not difference.name.startswith((FILE, "buffer"))
        if is_entry and comparison.is_lost_at_restart(difference, reference.steps, restarts):
            return cause
        steps = [row for row in outcome.steps if row["step"] <= difference.step]
        names = self._name_unequal_variables(reference, steps)
        names = [name for name in names if f"{VARIABLE} {name}" != difference.name]
        if is_entry:
            return causes.explain_later_change(difference, names)
        return causes.add_variables(cause, names)

    def _compare_files(self, reference: Reference, outcome: Outcome, scenario: str) -> None:
        """List the differences in what the script wrote."""
        if reference.files is None or outcome.files is None:
            return
        self.report.compared_files = list(reference.files.directory.list_paths())
        restarts = comparison.list_restarts(outcome.steps)
        for finding in reference.files.compare(
            outcome.files, lambda: self._repeat(reference).files
        ):
            name = f"{FILE} {finding.path}: {finding.entry}"
            found = Difference(
                step=self.report.steps, quantity=STATE, name=name, detail=finding.text
            )
            if self._is_listed(found):
                continue
            if not finding.doubt:
                cause = self._explain(found, reference, outcome, restarts)
                self.conclude("different", replace(found, cause=cause), scenario)
            elif finding.path not in self._doubtful_files:
                self._doubtful_files.add(finding.path)
                self.warn(
                    Hazard("file", f'In the run "{scenario}", {finding.text}. {finding.doubt}')
                )

    def _is_imposed(self, difference: Difference, outcome: Outcome) -> bool:
        """If the check's own batch can explain a difference between sizes, warn and return True.

        That batch gives a lone worker two micro-batches per step, which some scripts never have.
        """
        if (
            self._facts.held_policy
            or self._facts.setup["accumulates"]
            or difference.quantity == SAMPLES
        ):
            return False
        if (difference.quantity, difference.name) in comparison.list_split_entries(outcome.steps):
            return False
        is_part = difference.name.startswith("registered")
        self.skipped_across_workers |= {difference.name} if is_part else {LR, LOSS, STATE}
        text = (
            "The result changes when one worker takes both micro-batches of a step, which this "
            "script's settings never ask for. With a batch_policy or a micro_batch, look for code that "
            "runs once per micro-batch. What it affects was compared only between runs of one size."
        )
        self.warn(Hazard("note", text))
        return True

    def _is_excused(
        self, difference: Difference, reference: Reference, *, has_other_size: bool
    ) -> bool:
        """If a difference is no fault of the script, stop comparing what it affects and return True."""
        if difference.quantity == SAMPLES and self._facts.has_own_randomness:
            self._skip(
                {SAMPLES, LOSS, STATE},
                "The data set returns different values for one index, whatever the state of the "
                "global generators, so samples, losses and weights could not be compared. For the "
                "check, turn the augmentation off, or draw it from the global generator of torch, "
                "NumPy or random.",
                is_inconclusive=True,
            )
            return True
        if difference.quantity not in (LOSS, STATE):
            return False
        if has_other_size and self._follows_statistics(difference, reference):
            return True
        if self._repeat_differs(difference, reference):
            if difference.name.startswith(_MAY_HOLD_TIMERS):
                text = (
                    f"The {difference.name} differs between identical runs, and was not compared."
                )
                self._skip({difference.name}, text)
            else:
                text = f"{causes.NOT_REPEATABLE} Losses and state could not be compared. Give it a seed."
                self._skip({LOSS, STATE}, text, is_inconclusive=True)
            return True
        if self._facts.held_policy:
            return has_other_size and self._follows_division(difference, reference)
        reasons = sorted(name for name in self.skipped_across_workers if name.startswith("buffer"))
        if self._facts.setup["batch_norm"] == "sync":
            reasons = ['batch_norm="sync"']
        reasons += self._list_changing_rank_state(difference.step)
        if any(row.get("has_collectives") for row in reference.steps):
            reasons = ["a torch.distributed collective"]
        if not (has_other_size and reasons):
            return False
        self.skipped_across_workers |= {LOSS, STATE}
        text = (
            f"The step depends on the number of workers through {reasons[0]}, as it does under "
            "DDP. Losses and state were compared only between runs of one size."
        )
        self.warn(Hazard("note", text))
        return True

    def _follows_division(self, difference: Difference, reference: Reference) -> bool:
        """If a held batch's result follows its division even in a correct script, say so and return True."""
        effects = across_sizes.list_batch_effects(reference.steps)
        if self._facts.held_policy == "split":
            own = self._list_changing_rank_state(difference.step)
            effects += [
                f"each rank has its own {name.removeprefix(f'{RANK} ')}" for name in own[:1]
            ]
        else:  # Its micro-batches are the same at every size.
            is_rounded = self._rounds_differently and across_sizes.LOW_PRECISION in effects
            effects = [across_sizes.LOW_PRECISION] if is_rounded else []
        if effects:
            self._skip_weights_across_sizes(effects)
        return bool(effects)

    def _follows_statistics(self, difference: Difference, reference: Reference) -> bool:
        """Whether BatchNorm's running statistics explain a difference between sizes.

        As under DDP, they are rank 0's if each worker has its rank's batch. A worker that has both batches
        pools them. That leaves training as it is, but changes averaged models and validation scores.
        """
        if difference.is_statistic and reference.steps[0]["has_ddp_batches"]:
            self._statistics_follow_size = True
            return True
        return self._statistics_follow_size and difference.is_beside_weights

    def _list_changing_rank_state(self, step: int) -> list[str]:
        """Return the entries of per-rank parts that differ between ranks, and that ``step`` changes."""
        states = {(r["step"], r["rank"]): r.get("rank_state", {}) for r in self._facts.two_workers}
        before, after, other = (states.get(at, {}) for at in [(step, 0), (step + 1, 0), (step, 1)])
        return [
            name
            for name, value in before.items()
            if name.startswith(RANK) and after.get(name, value) != value != other.get(name)
        ]

    def _repeat_differs(self, difference: Difference, reference: Reference) -> bool:
        """Return whether a reference shows such a difference when it is merely run again."""
        repeat = self._repeat(reference)
        if reference.unrepeatable is None:
            reference.unrepeatable = {}
            for other in comparison.list_differences(reference.steps, repeat.steps, self.skipped):
                reference.unrepeatable.setdefault((other.quantity, other.name), other.step)
        first = reference.unrepeatable.get((difference.quantity, difference.name))
        return first is not None and first <= difference.step
