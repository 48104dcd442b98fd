"""The likely cause of a difference that ``shoal check`` has found, with its remedy."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.check.comparison import LOSS, LR, SAMPLES, STATE, Difference, join_names
from shoal.check.trace import FILE, FRAMEWORK, RANK, VARIABLE, Row

NOT_REPEATABLE = (
    "Two identical runs differ too, so the script uses randomness that the start seed does not "
    "fix, such as np.random.default_rng() without a seed, the time or the process id."
)
STATISTICS_FOLLOW_SIZE = (
    "The code between two epochs changes BatchNorm's running statistics only after a resize, as a mean "
    "over a stored world size does. Call torch.distributed.get_world_size() at each use."
)
SAMPLER_FOLLOWS_SIZE = (
    "The script chooses its sampler by the number of workers. Use the DistributedSampler on one worker "
    "too, which works after shoal.init_process_group()."
)
SPLIT_FOLLOWS_SIZE = (
    "Each worker's batch grows when another one leaves, and the result follows that. Look for a world size "
    "or a batch size that the script has stored, a loss that is a sum over the batch, and a value that is "
    "computed from one worker's samples only. Call torch.distributed.get_world_size() at each use, and "
    "take the mean over the batch."
)
FIX_SIZE = "fix the size with --workers N:N"
# The likely cause of a difference, by the first word of the entry's name, or else by the quantity.
_CAUSES_BEFORE_RESTART = {
    SAMPLES: (
        "The data depends on the worker. Build the same data set on every worker, and let "
        "fleet.batches divide it. Look for a shard by rank, an unsorted file list, and a split or "
        "sampler that is seeded per process."
    ),
    LR: (
        "A scheduler is stepped once per micro-batch, or follows a value that one worker computed. "
        "Step it under `if fleet.step():`, and take such values from fleet.evaluate or "
        "fleet.all_reduce."
    ),
    LOSS: (
        "The forward pass uses something that differs between workers: a counter that the loop "
        "keeps (use fleet.step_count), a generator of its own, or a tensor that is neither a "
        "parameter nor a buffer."
    ),
    STATE: (
        "The loop changes weights, gradients or the optimizer once per micro-batch, or differently "
        "on each worker. Make the change on every worker, under `if fleet.step():` or, for "
        "gradients, `if fleet.sync_gradients:`."
    ),
    "buffer": (
        "A buffer is created or changed differently on each worker, or is missing from the "
        "state_dict. Create it from a fixed seed, and make it persistent if it changes."
    ),
    "registered": (
        "A registered object is updated from one worker's batches, on some workers only, or once "
        "per micro-batch. Update it on every worker, under `if fleet.step():`, from values that "
        "all workers share (fleet.all_reduce). If it belongs to one rank, register it with "
        "per_rank=True."
    ),
}
# The same after a worker has joined or resumed.
_CAUSES_AFTER_RESTART = {
    VARIABLE: (
        "Nothing carries this variable to a new process, or its load function does not restore it. "
        "Pass it to fleet.register. If it is not training state, name it in fleet.ignore_state."
    ),
    "registered": (
        "The part does not load all that it saves, depends on a value that a new process lacks, or is "
        "changed twice in a retried step. Register what it depends on, and make its collectives before "
        "the update. With fleet.backward(), change it under `if fleet.step():`."
    ),
    RANK: (
        "The part's save and load functions do not restore all of it, or it depends on a value that "
        "a new process lacks. Register that value too."
    ),
    FRAMEWORK: (
        "The object does not load all that it saves, or it depends on a value that a new process "
        "lacks. Add that value to its state, or pass it to fleet.register with per_rank=True."
    ),
    FILE: (
        "A value in the file depends on something that a new process lacks, such as a sum over the "
        "epoch's earlier steps, or on code that it repeats. Register that value, or take it from "
        "fleet.evaluate."
    ),
    SAMPLES: (
        "A new process reads other data at this position. The data depends on the process (an "
        "unsorted file list), or on what was read earlier (a generator, or a data set that changes "
        "itself). Make it a function of the epoch, or give a stream state_dict() and "
        "load_state_dict()."
    ),
    LR: (
        "A new process lacks a value that the learning rate depends on. Give it "
        "state_dict() and load_state_dict() and call fleet.register, or compute it from "
        "fleet.step_count or the epoch."
    ),
    LOSS: (
        "A new process lacks a value that the forward pass uses, such as a counter. Give it "
        "state_dict() and load_state_dict() and call fleet.register, or compute it from "
        "fleet.step_count or the epoch."
    ),
    STATE: (
        "A new process lacks a value that the update uses, or repeats code whose effect is already "
        "in the state. Look for state outside the model and the optimizer's state_dict. Give it "
        "state_dict() and load_state_dict() and call fleet.register, or compute it from "
        "fleet.step_count or the epoch."
    ),
}


def likely_cause(difference: Difference, *, after_restart: bool, is_split: bool) -> str:
    """Explain a difference.

    Args:
        after_restart: whether a worker has joined or resumed by that step.
        is_split: whether the entry differs between the ranks of an undisturbed run.
    """
    kind = difference.name.partition(" ")[0]
    if is_split and kind == VARIABLE:
        return (
            "Each rank has its own value of this variable, and a new process does not get it. Pass it "
            "to fleet.register with per_rank=True. If it is not training state, name it in "
            "fleet.ignore_state."
        )
    if after_restart and is_split and kind == "registered":
        return (
            "Each rank has its own value of this part, but a new process gets one rank's. Register it "
            "with per_rank=True. If only a module's buffers differ, its weights must stay shared: keep "
            "the module as it is, and also register dict(module.named_buffers()) with per_rank=True."
        )
    if after_restart and is_split and kind not in (RANK, FRAMEWORK, ""):
        return (
            "Each rank has its own part of this state, but a joiner or a resumed run gets one "
            "rank's. Keep it whole and equal on all workers."
        )
    causes = _CAUSES_AFTER_RESTART if after_restart else _CAUSES_BEFORE_RESTART
    return causes.get(kind) or causes[difference.quantity]


def explain_repeat(repeat: Row | None, split_batch: int | None) -> str:
    """Explain a difference between sizes under a constant global batch.

    Args:
        repeat: what the loop's body was seen to do for each micro-batch.
        split_batch: the N of ``split:N``, or None if the data cannot be split.
    """
    cause = (
        "To hold the global batch on fewer workers, each runs the loop's body for several batches."
    )
    if repeat is not None:
        cause += f" For each, the script {repeat['action']}, {repeat['consequence']}."
    if split_batch is None:
        return f"{cause} split:N cannot divide this loader's batches, so {FIX_SIZE}."
    return (
        f"{cause} Hold the batch with --batch-policy split:{split_batch} instead, which gives each worker "
        "one larger batch."
    )


def explain_later_change(difference: Difference, variables: Sequence[str]) -> str:
    """Explain an entry that a new process did not lack, but computed wrongly.

    Args:
        variables: the others that differ by then.
    """
    cause = (
        "It is computed from a value that a new process lacks, such as a sum over the epoch's earlier "
        "steps. Register that value, with per_rank=True if each rank has its own."
    )
    if difference.name.startswith(VARIABLE):
        cause += " Register this variable too, or name it in fleet.ignore_state."
    else:
        cause += " If it is only reported, keep it out of the state."
    return add_variables(cause, variables)


def add_variables(cause: str, variables: Sequence[str]) -> str:
    if not variables:
        return cause
    return f"{cause} Variables that differ by then: {join_names(variables)}."


def explain_resize_error(
    place: str = "",
    *,
    has_stale_length: bool = False,
    hold_option: str = "",
) -> str:
    """Explain an exception that the script raises only after its number of workers has changed.

    Args:
        place: the file in which it was raised.
        has_stale_length: whether the run has warned about a stored ``len(loader)``.
        hold_option: the one that would keep the number of steps, if the run does not hold its batch yet.
    """
    hold = f", or hold the batch with {hold_option}" if hold_option else ""
    if place.endswith("lr_scheduler.py"):
        return (
            "Fewer workers take more steps than the scheduler is planned for. Pass it to shoal.init as "
            f"scheduler= with scheduler_steps=, and do not step it yourself{hold}."
        )
    if has_stale_length:
        return (
            "The script stores len(loader), but an epoch has another number of batches after a resize. "
            "Call len() inside the loop over the batches, and compute schedules from the share of the "
            f"epoch that is done{hold}."
        )
    return (
        "The script depends on the number of workers that it started with. Call len(loader), "
        "torch.distributed.get_world_size() and get_rank() at each use, or fix the size with "
        "--workers N:N."
    )
