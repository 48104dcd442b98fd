"""``--replica-size`` sets ``Trainer``'s own options for FSDP2 and its hybrid sharding.

This module imports no framework.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import os
from pathlib import Path
from typing import Any

from shoal._support.import_watch import after_import
from shoal._support.patches import Patch
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError

_ARGUMENTS = Patch(
    "`transformers.TrainingArguments.__post_init__`",
    active="Under `--adapt transformers`",
    purpose="With `--replica-size`, sets `fsdp` and `parallelism_config`.",
)
_STATE = Patch(
    "`accelerate.state.AcceleratorState.__init__`",
    active="Under `--adapt transformers` with `--replica-size`, on CPUs",
    purpose="Accelerate selects FSDP only on accelerators.",
)


def watch_arguments() -> None:
    """Give the run's replica size to all ``TrainingArguments`` that the script makes."""
    after_import("transformers.training_args", _wrap_arguments)


def _wrap_arguments(module: Any) -> None:
    finish = module.TrainingArguments.__post_init__

    @functools.wraps(finish)
    def shard_and_finish(args: Any) -> None:
        # A fork server imports the framework before it has the run's variables.
        if not (worker_env.restarts_trainer and worker_env.is_sharded_run):
            return finish(args)
        select_hybrid_sharding(args, worker_env.replica_size, int(os.environ["WORLD_SIZE"]))
        finish(args)
        if args.device.type == "cpu":
            _allow_fsdp_on_cpus()

    _ARGUMENTS.set(module.TrainingArguments, "__post_init__", shard_and_finish)


def select_hybrid_sharding(args: Any, replica_size: int, size: int) -> None:
    """Set the options by which ``size`` ranks hold copies of the model in groups of ``replica_size``.

    Raises:
        UsageError: The script's own options contradict that.
    """
    from accelerate import ParallelismConfig
    from accelerate.utils import parse_flag_from_env

    option = f"--replica-size {replica_size}"
    if args.deepspeed or parse_flag_from_env("ACCELERATE_USE_DEEPSPEED"):
        raise UsageError(
            f"{option} selects FSDP2, but the trainer uses DeepSpeed. Remove the option, and the run "
            "keeps its size. Or remove the DeepSpeed configuration."
        )
    has_fsdp = bool(args.fsdp) or parse_flag_from_env("ACCELERATE_USE_FSDP")
    if has_fsdp and _read_fsdp_version(args) != 2:
        raise UsageError(
            f"{option} selects FSDP2, but the trainer uses FSDP1. Remove the option, and the run keeps "
            "its size. Or set FSDP's version to 2."
        )
    own = args.parallelism_config or ParallelismConfig()
    ranks_per_batch = own.non_data_parallel_size
    if replica_size == ranks_per_batch == 1 and not has_fsdp:
        return  # DDP has replicas of one rank.
    least = 2 * ranks_per_batch
    if replica_size < least or replica_size % ranks_per_batch:
        raise UsageError(
            f"FSDP cannot divide the trainer's model with {option}, since {ranks_per_batch} rank(s) work "
            f"on each batch. Use a replica size such as {least}, or remove the option."
        )
    if not has_fsdp:
        args.fsdp = True
    args.parallelism_config = dataclasses.replace(
        own, dp_replicate_size=size // replica_size, dp_shard_size=replica_size // ranks_per_batch
    )


def _read_fsdp_version(args: Any) -> int:
    if not args.fsdp:  # `accelerate launch` has configured it.
        return int(os.environ.get("FSDP_VERSION", "1"))
    config = args.fsdp_config or {}
    if isinstance(config, str):
        config = json.loads(config if config.startswith("{") else Path(config).read_text())
    return int(config.get("fsdp_version", config.get("version", 2)))


@functools.cache
def _allow_fsdp_on_cpus() -> None:
    from accelerate import DistributedType, PartialState
    from accelerate.state import AcceleratorState

    create: Any = AcceleratorState.__init__

    @functools.wraps(create)
    def create_with_fsdp(state: Any, *args: Any, **kwargs: Any) -> None:
        create(state, *args, **kwargs)
        plugin = kwargs.get("fsdp_plugin")
        if plugin is not None and state.distributed_type == DistributedType.MULTI_CPU:
            state.distributed_type = PartialState().distributed_type = DistributedType.FSDP
            state.fsdp_plugin = plugin
            if state.mixed_precision != "no":
                plugin.set_mixed_precision(state.mixed_precision)

    _STATE.set(AcceleratorState, "__init__", create_with_fsdp)
