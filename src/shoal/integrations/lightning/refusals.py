"""Refuse what the adapter does not support. Under ``--adapt``, the advice is a command and no edit."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Any

from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.frameworks.command import RunCommand, format_restart_advice
from shoal.integrations.lightning.package import PACKAGE, loggers
from shoal.integrations.shared import refusals

_TIME_IN_NAME = re.compile(r"\d\d[-_:.]\d\d[-_:.]\d\d|\d{6}")


def refuse(options: refusals.Refusals) -> None:
    """Like the shared one. The user of ``--adapt`` may not own the script, so that omits the advice."""
    if not worker_env.is_adapted:
        return refusals.refuse(options)
    if used := refusals.list_used(options):
        raise UsageError("\n".join(f"shoal does not support {name}." for name in used))


def add_restart_advice(error: BaseException, trainer: Any) -> None:
    """Under ``--adapt``, end a ``UsageError`` with the run's command in restart mode, unless it has one."""
    if not (worker_env.is_adapted and isinstance(error, UsageError)) or "\n  shoal run " in str(
        error
    ):
        return
    arguments, lines = "--ckpt_path {checkpoint}", [str(error)]
    if _is_hydra_job():
        arguments = r"ckpt_path=\"{checkpoint}\""  # Hydra needs quotes around epoch=1.ckpt.
    elif f"{PACKAGE}.cli" not in sys.modules:
        lines.append(
            "If the script's option for a checkpoint is not --ckpt_path, replace it below."
        )
    error.args = ("\n".join([*lines, format_restart_advice(arguments, _find_pattern(trainer))]),)


def format_fixed_size(workers: int) -> str:
    """Return the option with which a step waits for all of the run's starting workers."""
    machines = int(os.environ.get("GROUP_WORLD_SIZE", "1"))
    # That variable also counts machines for the ranks that have no worker.
    command = RunCommand.from_environment()
    is_reachable = worker_env.advertised_host != "127.0.0.1" and not command.has_option("--ray")
    has_machines = machines > 1 and (is_reachable or command.has_option("--nnodes", "--join"))
    return f"--nnodes {machines}" if has_machines else f"--workers {workers}:{workers}"


def _is_hydra_job() -> bool:
    module = sys.modules.get("hydra.core.hydra_config")
    return module is not None and module.HydraConfig.initialized()


def _find_pattern(trainer: Any) -> str:
    """Return a glob for the Trainer's checkpoints, also those of a later start with another directory."""
    directory = getattr(trainer.checkpoint_callback, "dirpath", None)
    logger = trainer.logger
    if directory is None:
        directory = Path(getattr(logger, "save_dir", None) or trainer.default_root_dir)
        if logger is not None:
            directory /= f"{logger.name}/*"
        directory /= "checkpoints"
    parts = list(Path(os.path.abspath(directory)).parts)
    if isinstance(logger, loggers.CSVLogger | loggers.TensorBoardLogger):
        parts = [re.sub(r"^version_\d+$", "*", part) for part in parts]
    parts = ["*" if _TIME_IN_NAME.search(part) else part for part in parts]
    return str(Path(*parts, "*.ckpt"))
