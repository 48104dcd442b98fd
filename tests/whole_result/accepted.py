"""The differences from torchrun that are no fault under the elastic adapters. The manual lists exactly these.

A restarted trainer may differ only in times, unless its size changes.
An entry covers as little as it can. A conditional one would hide faults in other scripts, so it applies
only if the caller states that its condition holds.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

from shoal.check.files.differences import Difference, Kind
from shoal.check.files.tolerances import (
    differ_in_figures,
    get_last_name,
    has_key,
    is_partial_mean,
    is_rounding,
    is_time,
)

_EVALUATED = re.compile(
    r"(?i)(^|[-_/])(val|valid|validation|eval|predict)($|[-_/ ])"
    r"|^(best_model_score|best_score|current_score|kth_value|best_k_models)$"
)
_TRAINED = re.compile(r"(^|[-_/])(train|training)($|[-_/])|_epoch$")
_EVALUATION_BATCH_HOOK = re.compile(
    r".*\.(validation_step|on_validation_batch_(start|end)"
    r"|on_(before|after)_batch_transfer|transfer_batch_to_device)"
)
_TRAINING_BATCH_HOOK = re.compile(
    r".*\.(training_step|on_train_batch_start|backward|on_(before|after)_backward"
    r"|on_(before|after)_batch_transfer|transfer_batch_to_device)"
)
_RANK = re.compile(r"rank (\d+) of \d+")
# Where a pickled Lightning Trainer says how its processes were started.
_LAUNCH_RECORDS = {
    *("_strategy_flag", "_devices_flag", "_parallel_devices", "_launcher"),
    *("cluster_environment", "_process_group_backend"),
}
_VALIDATION_COUNTERS = {"batch_progress", "_max_batches", "_seen_batches_per_dataloader"}
_SAVE_HOOK = re.compile(r".*\.(on_save_checkpoint|state_dict)")
_CHECKPOINT_PATHS = {
    "best_k_models",
    "kth_best_model_path",
    "best_model_path",
    "_last_checkpoint_saved",
}


@dataclass(frozen=True)
class Entry:
    """An accepted difference.

    Attributes:
        name: As in the manual.
        covers: Whether a difference is of this kind.
        option: A conditional entry's name on the command line.
        is_specific: It is conditional, and what it covers points to its condition.
    """

    name: str
    reason: str
    covers: Callable[[Difference], bool]
    option: str = ""
    is_specific: bool = False

    @property
    def is_conditional(self) -> bool:
        return bool(self.option)


def _is_training_metric(difference: Difference) -> bool:
    """Whether it is a mean over an epoch's training batches, or another rank's latest metric."""
    is_other_rank = (
        difference.source.startswith("values") and difference.source != "values of rank 0"
    )
    is_shared = is_other_rank and "callback_metrics" in difference.keys
    name = get_last_name(difference)
    is_mean = bool(_TRAINED.search(name)) and not name.endswith("_step")
    return differ_in_figures(difference) and (is_shared or is_mean)


def _is_mean_of_training(difference: Difference) -> bool:
    """A tool's history may name a mean anywhere in the path, as a pickled table does."""
    is_named = any(_TRAINED.search(key) for key in difference.keys if isinstance(key, str))
    is_step = get_last_name(difference).endswith("_step")
    return is_partial_mean(difference) or (
        differ_in_figures(difference) and is_named and not is_step
    )


def _is_ddp_record(difference: Difference) -> bool:
    if "_accelerator_connector" in difference.keys and _LAUNCH_RECORDS & set(difference.keys):
        return True
    # Lightning's wrapper leaves the module's own method as an attribute.
    return difference.kind is Kind.MISSING and difference.keys[-1:] == ("forward",)


def _is_primarys_path(difference: Difference) -> bool:
    if (
        not difference.source.startswith("values of rank")
        or difference.source == "values of rank 0"
    ):
        return False
    # Rank 0's own are compared, and so are the files.
    return "ModelCheckpoint" in difference.keys and bool(_CHECKPOINT_PATHS & set(difference.keys))


def _is_further_save_hook(difference: Difference) -> bool:
    is_further = difference.kind in (Kind.EXTRA, Kind.DOUBLED) and len(difference.keys) == 1
    return is_further and bool(_SAVE_HOOK.fullmatch(difference.row.get("hook", "")))


def _is_loader_hook(difference: Difference) -> bool:
    hook = difference.row.get("hook", "") if len(difference.keys) == 1 else ""
    is_further = difference.kind in (Kind.EXTRA, Kind.DOUBLED)
    is_early = difference.kind is Kind.MOVED and hook.endswith(".train_dataloader")
    return is_early or (
        is_further and hook.endswith((".train_dataloader", ".val_dataloader", ".prepare_data"))
    )


def _counts_hook(difference: Difference, hooks: re.Pattern[str]) -> bool:
    """Whether one of these hooks has run more or less often."""
    is_count = difference.kind in (Kind.MISSING, Kind.EXTRA, Kind.DOUBLED)
    is_row = len(difference.keys) == 1
    return is_count and is_row and bool(hooks.fullmatch(difference.row.get("hook", "")))


def _differ_only_in_size(difference: Difference) -> bool:
    theirs, ours = (
        _RANK.fullmatch(str(each)) for each in (difference.reference, difference.actual)
    )
    return theirs is not None and ours is not None and theirs[1] == ours[1]


def _is_evaluation_share(difference: Difference) -> bool:
    is_pickled_counter = "val_loop" in difference.keys and _VALIDATION_COUNTERS & set(
        difference.keys
    )
    if is_pickled_counter or "epoch_loop.val_loop.batch_progress" in difference.keys:
        return difference.kind is Kind.CHANGED
    row = difference.row
    is_outside_fit = row.get("call") in ("validate", "test", "predict") and "stage" in row
    if is_outside_fit and get_last_name(difference) == "torch.distributed":
        # It is a Trainer for one device. Any other would differ in its own rank too.
        return difference.actual == "rank 0 of 1"
    if row.get("call") != "fit" or row.get("stage") not in ("sanity_check", "validate"):
        return False
    if difference.kind is not Kind.CHANGED:
        return _counts_hook(difference, _EVALUATION_BATCH_HOOK)
    if get_last_name(difference) == "torch.distributed":
        return difference.actual == "rank 0 of 1"
    # The framework keeps the worker's rank, so that only the primary writes.
    return _differ_only_in_size(difference) and difference.actual.endswith(" of 1")


def _is_evaluation_figure(difference: Difference) -> bool:
    if "metric totals" in difference.keys:
        return difference.kind in (Kind.CHANGED, Kind.EXTRA)
    if "lr_schedulers" in difference.keys and difference.keys[-1] == "best":
        return differ_in_figures(difference)
    is_checkpoint = isinstance(difference.reference, str) and difference.reference.endswith(".ckpt")
    return differ_in_figures(difference) and (is_checkpoint or has_key(difference, _EVALUATED))


def _is_of_another_size(difference: Difference) -> bool:
    if _differ_only_in_size(difference):
        return True
    is_training = difference.row.get("stage", "train") == "train"
    return is_training and _counts_hook(difference, _TRAINING_BATCH_HOOK)


TIMES = Entry("Times", "Each run has its own durations, dates and dated names.", is_time)
ROUNDING = Entry("Rounding", "Gradients are added in another order.", is_rounding)
DDP_RECORDS = Entry(
    "DDP's wrapper",
    "Lightning neither opens the process group nor wraps the model.",
    _is_ddp_record,
)
PRIMARYS_PATHS = Entry(
    "The primary's paths",
    "Every worker knows them, because it may become rank 0.",
    _is_primarys_path,
)
SAVE_HOOKS = Entry(
    "Save hooks", "They also run for shoal's own checkpoints.", _is_further_save_hook
)
LOADER_HOOKS = Entry(
    "Loader hooks",
    "Every worker prepares the data and makes the loaders of all ranks, the training loader first.",
    _is_loader_hook,
)
EVALUATION_SHARES = Entry(
    "An evaluation's batches",
    "Workers evaluate the batches of one process, so that the size does not matter.",
    _is_evaluation_share,
)
EVALUATION_FIGURES = Entry(
    "An evaluation's figures",
    "They are one process's, and count each sample once. So do the totals of saved metrics.",
    _is_evaluation_figure,
    option="evaluation",
    is_specific=True,
)
TRAINING_METRICS = Entry(
    "Lightning's training metrics",
    "Without sync_dist, an epoch's mean still covers all workers, and their callbacks get the same values.",
    _is_training_metric,
    option="training-metrics",
    is_specific=True,
)
RANDOM_NUMBERS = Entry(
    "Random numbers",
    "The script draws them while it trains, and gets other ones.",
    differ_in_figures,
    option="random-numbers",
)
STREAM_END = Entry(
    "A stream's last step",
    "The stream does not fill it, and shoal does not pad it.",
    differ_in_figures,
    option="stream-end",
)
ANOTHER_SIZE = Entry(
    "Hooks at another size",
    "A worker trains more or fewer batches, and a world size may count the present workers.",
    _is_of_another_size,
    option="another-size",
)
GATHERS = Entry(
    "Gathers at another size",
    "The script combines the ranks within a step, which covers only the present workers.",
    differ_in_figures,
    option="gathers",
)
PARTIAL_MEANS = Entry(
    "Logs after a failure",
    "A tool's own means lack the batches of a lost worker.",
    _is_mean_of_training,
    option="partial-means",
)
# The first entry that covers a difference takes it.
ENTRIES = (
    *(TIMES, ROUNDING, DDP_RECORDS, PRIMARYS_PATHS, SAVE_HOOKS),
    *(
        LOADER_HOOKS,
        EVALUATION_SHARES,
        EVALUATION_FIGURES,
        TRAINING_METRICS,
        PARTIAL_MEANS,
        ANOTHER_SIZE,
    ),
    *(RANDOM_NUMBERS, STREAM_END, GATHERS),
)
