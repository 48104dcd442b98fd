"""What ``shoal check`` warns about, although the compared steps may agree."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from shoal.check.comparison import join_names
from shoal.check.scenarios import Outcome, count_run_steps
from shoal.check.trace import Row

# The estimate comes from a few steps, so a smaller shortfall is not reported.
_FINISHED_FRACTION = 0.8


@dataclass(frozen=True)
class Hazard:
    """A warning. ``kind`` is ``schedule``, ``shared_file``, ``guard``, ``stored_size``, ``seed``,
    ``file``, ``held_batch``, ``restart``, ``caveat`` or ``note``."""

    kind: str
    text: str


def find_unfinished_schedules(
    setup: Row, survey: Sequence[Row], reference: Sequence[Row]
) -> Iterator[Hazard]:
    """Extrapolate each schedule to the end of a real run on two workers.

    Args:
        survey: one worker's steps at the script's own batch size.
        reference: steps that cross an epoch boundary.
    """
    steps = count_run_steps(setup)
    if setup["sync_rule"] or steps == math.inf:
        return
    samples = steps * setup["global_batch"]
    if samples < _FINISHED_FRACTION * (setup["schedule_samples"] or 0):
        yield Hazard(
            "schedule",
            f"The schedule spans {setup['schedule_samples']:,} samples, but the run has about "
            f"{samples:,.0f}. Omit total_samples to make it span the run.",
        )
    for name, (start, length) in (survey[0].get("schedulers", {}) if survey else {}).items():
        if per_step := _mean_advance(survey, name, across_epochs=False):
            end = start + per_step * steps
        elif setup["max_epochs"]:
            end = start + _mean_advance(reference, name, across_epochs=True) * setup["max_epochs"]
        else:
            continue
        if start < end < _FINISHED_FRACTION * length:
            text = (
                f"{name} is planned for {length:,} steps, but on two workers it will take about "
                f"{end:,.0f}, so the learning rate will not reach its final value. Plan it for that "
                f"many, or pass it to shoal.init as scheduler= with scheduler_steps={length} in place of "
                "stepping it."
            )
            yield Hazard("schedule", text)


def _mean_advance(steps: Sequence[Row], name: str, *, across_epochs: bool) -> float:
    rows = [row for row in steps if name in row.get("schedulers", {})]
    advances = [
        b["schedulers"][name][0] - a["schedulers"][name][0]
        for a, b in pairwise(rows)
        if (a["epoch"] != b["epoch"]) == across_epochs
    ]
    return sum(advances) / max(1, len(advances))


def find_caveats(outcome: Outcome) -> list[Hazard]:
    """Return what a real run does not print, because it is right in some scripts."""
    return [Hazard("caveat", row["text"]) for row in outcome.of_kind("caveat")]


def find_worker_hazards(outcome: Outcome) -> Iterator[Hazard]:
    """Report on a run in which two workers ran the script to its end."""
    writers: dict[str, set[str]] = {}
    for row in outcome.of_kind("file"):
        writers.setdefault(row["path"], set()).add(row["worker"])
    shared = [path for path, names in writers.items() if len(names) > 1]
    if shared := [path for path in shared if not path.endswith(".lock")]:
        text = (
            f"Both workers wrote {join_names(shared)}. Write under `if fleet.is_primary:`, or put "
            "os.environ['SHOAL_WORKER'] in the name."
        )
        yield Hazard("shared_file", text)
    if places := list(dict.fromkeys(row["place"] for row in outcome.of_kind("guard"))):
        text = (
            f"torch.distributed.is_initialized() was False at {join_names(places)}, so each worker "
            "ran that code as if it were alone. Call shoal.init_process_group() at the start of the script."
        )
        yield Hazard("guard", text)
    for what in ("world size", "rank"):
        reads = [row["place"] for row in outcome.of_kind("early_read") if row["what"] == what]
        if places := list(dict.fromkeys(reads)):
            yield Hazard(
                "stored_size",
                f"The script read the {what} before training, at {join_names(places)}. What it computes "
                "from that does not follow a resize. If it has to, as for a gather or a mean over "
                "the workers, read it at each use.",
            )
    for row in outcome.rows:
        if row["kind"] == "note":
            yield Hazard("note", row["text"])
        elif row["kind"] == "error" and row["after_training"]:
            text = row["text"] or outcome.message
            yield Hazard("note", f"The script failed after the shortened training: {text}")
