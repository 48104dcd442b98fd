"""The private names that each adapter needs from its framework, and the check that they exist."""

from __future__ import annotations

import dis
import importlib
import inspect
from collections.abc import Mapping
from functools import cached_property
from importlib.metadata import version

from shoal.errors import UsageError

TESTED_VERSIONS = {"lightning": "2.6", "transformers": "5.27", "accelerate": "1.16"}

# By "module" or "module:Class", below the framework's package.
PRIVATE_NAMES: Mapping[str, Mapping[str, str]] = {
    "lightning": {
        "callbacks:ModelCheckpoint": "_last_global_step_saved",
        "loggers:CSVLogger": "_version",
        "loggers:TensorBoardLogger": "_version",
        "loops.evaluation_loop:_EvaluationLoop": "_data_fetcher _data_source _is_sequential _results",
        "loops.fit_loop:_FitLoop": "_data_fetcher _data_source",
        "loops.training_epoch_loop:_TrainingEpochLoop": (
            "_batches_that_stepped _broadcast_sigterm_tensor _num_ready_batches_reached _results "
            "_should_accumulate _should_check_val_fx"
        ),
        "trainer:Trainer": "_accelerator_connector _checkpoint_connector _logger_connector",
        "trainer.connectors.checkpoint_connector:_CheckpointConnector": "_loaded_checkpoint",
        "trainer.connectors.logger_connector:_LoggerConnector": "_callback_metrics",
        "trainer.connectors.logger_connector.result:_ResultMetric": "_computed",
    },
    "transformers": {
        "integrations:WandbCallback": "_initialized",
        "trainer:Trainer": (
            "_evaluate _globalstep_last_logged _initial_global_step _load_from_checkpoint "
            "_load_optimizer_and_scheduler _maybe_log_save_evaluate _run_epoch _save_checkpoint "
            "_total_loss_scalar _tr_loss _track_num_input_tokens _train_batch_size"
        ),
        "training_args:TrainingArguments": "_n_gpu _setup_devices",
    },
    # These are public, but the adapter relies on the modules that hold them.
    "accelerate": {
        "accelerator": "AcceleratedOptimizer AcceleratedScheduler",
        "data_loader": "broadcast broadcast_object_list synchronize_rng_states",
        "utils": "gather gather_object pad_across_processes reduce synchronize_rng_state",
    },
}


def check_names(framework: str, package: str = "") -> None:
    """Raise ``UsageError`` if the framework, imported as ``package``, lacks a name of the table."""
    package = package or framework
    missing = []
    for place, names in PRIVATE_NAMES[framework].items():
        module, _, kind = place.partition(":")
        try:
            owner = importlib.import_module(f"{package}.{module}")
            owner = getattr(owner, kind) if kind else owner
        except (ImportError, AttributeError):
            missing.append(kind or module)
            continue
        missing += [f"{kind or module}.{name}" for name in names.split() if not _has(owner, name)]
    if missing:
        installed = package.partition(".")[0].replace("_", "-")
        tested = TESTED_VERSIONS[framework]
        raise UsageError(
            f"shoal's adapter needs {', '.join(missing)}, which {installed} {version(installed)} does "
            f"not have. It was tested with {tested}. Run: pip install '{installed}=={tested}.*'"
        )


def _has(owner: object, name: str) -> bool:
    """Whether ``owner`` has the attribute, or a method that assigns it to an instance."""
    if hasattr(owner, name):
        return True
    members = [member for kind in getattr(owner, "__mro__", ()) for member in vars(kind).values()]
    members = [one.func if isinstance(one, cached_property) else one for one in members]
    return any(
        instruction.opname == "STORE_ATTR" and instruction.argval == name
        for method in map(inspect.unwrap, filter(inspect.isfunction, members))
        if name in method.__code__.co_names
        for instruction in dis.get_instructions(method)
    )
