"""What ``elastic`` and ``ShoalStrategy`` check and pass on.

Importing either makes a worker of ``shoal run`` ask for ``--adapt``, so it has that when they are called.
"""

from __future__ import annotations

from typing import Any

from shoal._support.config import suggest
from shoal._support.worker_env import NEEDS_LAUNCHER, worker_env
from shoal.distributed.control.overrides import is_started_by_shoal
from shoal.errors import UsageError
from shoal.trainers.script_options import set_script_options

_OPTIONS = ("batch_policy", "scaling", "sync", "wire")
_AS_SYNC_KEY = "Remove it, and give it as a key of `shoal run --sync RULE:KEY=VALUE`."
_IN_TRAINER = "Remove it, and give the trainer its own schedule."
_UPGRADE_STEPS = {
    "split_validation": "Remove it. The ranks divide an evaluation as under torchrun.",
    "shard_layers": "Remove it. Under --replica-size, the framework's own FSDP divides the model.",
    "run_dir": "Remove it, and pass `shoal run --run-dir DIR`.",
    "resume": "Remove it, and pass `shoal run --resume`.",
    "keep_lr": "Remove it. A resume keeps the stored rates, which `shoal run --lr-factor` multiplies.",
    "checkpoint_seconds": "Remove it, and pass `shoal run --checkpoint-every SECONDS`.",
    "seed": "Remove it, and call the framework's set_seed or seed_everything.",
    "log_with": "Remove it, and use the trainer's own `report_to` or `logger`.",
    "batch_norm": "Remove it, and use torch's SyncBatchNorm or Lightning's sync_batchnorm=True.",
    "deterministic": "Remove it, and use the trainer's own `full_determinism` or `deterministic`.",
    "precision": "Remove it, and set the trainer's own precision.",
    "device": "Remove it, and use the trainer's own `use_cpu` or `accelerator`.",
    "noise_scale": "Remove it. A trainer measures the noise only for a scaling rule that needs it.",
    "world": "Remove it. The trainer uses torch's process group.",
    **dict.fromkeys(("trigger", "lost", "shards"), _AS_SYNC_KEY),
    **dict.fromkeys(("schedule", "scheduler", "scheduler_steps"), _IN_TRAINER),
    **dict.fromkeys(
        ("carry_variables", "unregistered_state"),
        "Remove it. A restart restores the script's objects and global variables by itself.",
    ),
}


def switch_on(owner: object, framework: str, caller: str, options: dict[str, Any]) -> None:
    """Give a trainer or a strategy the script's options. None stands for the default.

    Raises:
        UsageError: An option is unknown or cannot apply, or the run does not adapt ``framework``.
    """
    given = {name: value for name, value in options.items() if value is not None}
    for name in given:
        if name in _UPGRADE_STEPS:
            raise UsageError(f"{caller} no longer takes `{name}`. {_UPGRADE_STEPS[name]}")
        if name not in _OPTIONS:
            raise UsageError(f"{caller} has no option `{name}`. {suggest(name, _OPTIONS)}")
        if not is_started_by_shoal():
            raise UsageError(
                f"The option `{name}` of {caller} {NEEDS_LAUNCHER}. Start the script with that, or "
                "remove the option."
            )
    if worker_env.is_launched and (adapted := worker_env.adapted_framework) != framework:
        if adapted is None:
            raise UsageError(
                f"The script calls shoal as a port does, so {caller} cannot adapt its Trainer. Remove "
                "that call, such as shoal.init_process_group(). The Trainer has torch's process group."
            )
        raise UsageError(
            f"The run adapts {adapted}, so {caller} would have no effect. Pass --adapt {framework}."
        )
    set_script_options(owner, given)
