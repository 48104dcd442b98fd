"""Log metrics to TensorBoard, MLflow and Weights & Biases.

Only the primary writes. The run's id is part of the training state, so a new primary or a resumed
run appends to the same tracker run.
"""

from __future__ import annotations

import atexit
import logging
import os
import re
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Protocol

from shoal.errors import UsageError
from shoal.fleet.sequence import sequence
from shoal.fleet.session import WorkerSession

_log = logging.getLogger(__name__)

RETRY_SECONDS = 300.0
"""How long a tracker is skipped after an error, since each attempt may block until a timeout."""


@dataclass(frozen=True)
class TrackedRun:
    """Identifies a run. Values logged from ``purge_step`` on belong to steps that were rolled back."""

    id: str
    directory: Path | None
    purge_step: int | None = None

    @property
    def name(self) -> str | None:
        return None if self.directory is None else self.directory.name


class MetricWriter(Protocol):
    def write(self, values: dict[str, float], step: int) -> None: ...

    def close(self, *, failed: bool) -> None: ...


class TensorBoardWriter:
    """Writes event files to ``RUN/tensorboard``, or to ``runs/ID`` without a run directory."""

    def __init__(self, run: TrackedRun) -> None:
        from torch.utils.tensorboard import SummaryWriter

        path = run.directory / "tensorboard" if run.directory else Path("runs", run.id)
        # The steps of a script's later fleets start at 0 again, and would purge the earlier ones.
        path = path / f"fleet-{sequence.number}" if sequence.number else path
        self._writer = SummaryWriter(str(path), purge_step=run.purge_step)

    def write(self, values: dict[str, float], step: int) -> None:
        for name, value in values.items():
            self._writer.add_scalar(name, value, step)
        self._writer.flush()  # the worker may be killed at any time

    def close(self, *, failed: bool) -> None:
        self._writer.close()


class MlflowWriter:
    """Writes to MLflow's tracking URI if one is set, and otherwise to ``RUN/mlflow.db``."""

    def __init__(self, run: TrackedRun) -> None:
        import mlflow

        uri = None
        if run.directory and not mlflow.is_tracking_uri_set():
            uri = f"sqlite:///{run.directory / 'mlflow.db'}"
        self._client = client = mlflow.MlflowClient(uri)
        experiment = os.environ.get("MLFLOW_EXPERIMENT_ID")
        if not experiment:
            name = os.environ.get("MLFLOW_EXPERIMENT_NAME", "shoal")
            known = client.get_experiment_by_name(name)
            experiment = known.experiment_id if known else client.create_experiment(name)
        # MLflow chooses its own run ids, so a tag holds ours.
        runs = client.search_runs([experiment], f"tags.shoal_run_id = '{run.id}'") or [
            client.create_run(experiment, tags={"shoal_run_id": run.id}, run_name=run.name)
        ]
        self._id = runs[0].info.run_id
        client.update_run(self._id, status="RUNNING")

    def write(self, values: dict[str, float], step: int) -> None:
        from mlflow.entities import Metric

        now = int(time.time() * 1000)
        # MLflow rejects a whole batch for one name with another character, such as acc@1.
        names = (re.sub(r"[^\w\-. :/]", "_", name) for name in values)
        pairs = zip(names, values.values(), strict=True)
        self._client.log_batch(self._id, [Metric(*pair, now, step) for pair in pairs])

    def close(self, *, failed: bool) -> None:
        self._client.set_terminated(self._id, "FAILED" if failed else "FINISHED")


class WandbWriter:
    """Writes to the project that the ``WANDB_*`` environment variables select."""

    def __init__(self, run: TrackedRun) -> None:
        import wandb

        self._run = wandb.init(
            id=os.environ.get("WANDB_RUN_ID", run.id),
            name=os.environ.get("WANDB_NAME", run.name),
            dir=os.environ.get("WANDB_DIR", run.directory),
            resume="allow",
            reinit="create_new",
        )
        # W&B drops rows whose own step does not increase, as after a resume from an older checkpoint.
        self._run.define_metric("*", step_metric="global_step")

    def write(self, values: dict[str, float], step: int) -> None:
        self._run.log({**values, "global_step": step})

    def close(self, *, failed: bool) -> None:
        self._run.finish(exit_code=int(failed))


WRITERS: dict[str, Callable[[TrackedRun], MetricWriter]] = {
    "tensorboard": TensorBoardWriter,
    "mlflow": MlflowWriter,
    "wandb": WandbWriter,
}
"""Each key also names the library's module and shoal's extra."""


def check_trackers(log_with: str | Sequence[str] | None) -> list[str]:
    """Return the trackers' names, or raise UsageError if one is unknown or not installed."""
    if log_with is None:
        return []
    names: list[Any] = list(log_with) if isinstance(log_with, list | tuple) else [log_with]
    for name in names:
        if not isinstance(name, str) or name not in WRITERS:
            raise UsageError(f"Unknown log_with={name!r}. Choose from {', '.join(WRITERS)}.")
        spec = find_spec(name)
        if spec is None or spec.origin is None:  # a log directory such as ./wandb has no origin
            raise UsageError(f"{name} is not installed. Run: pip install 'shoal[{name}]'")
    return list(dict.fromkeys(names))


def to_scalars(values: Mapping[str, Any], prefix: str = "") -> dict[str, float]:
    """Convert values to floats, joining the keys of nested dicts with ``/``."""
    if not isinstance(values, Mapping):
        raise UsageError(
            f"fleet.log() takes a dict such as {{'loss': loss}}, got {type(values).__name__}."
        )
    scalars: dict[str, float] = {}
    for key, value in values.items():
        name = f"{prefix}{key}"
        if isinstance(value, Mapping):
            scalars |= to_scalars(value, f"{name}/")
            continue
        try:
            scalars[name] = float(value.item() if hasattr(value, "item") else value)
        except (TypeError, ValueError, RuntimeError):
            raise UsageError(
                f"Cannot log {name!r}: this {type(value).__name__} is not a single number. Reduce it "
                "to one, or leave it out."
            ) from None
    return scalars


class ExperimentTrackers:
    """Opens the trackers on first use. A tracker's error never stops training.

    Args:
        may_purge: whether this worker can become the primary only when its own world changes. That
            is not so in groups after the first.
    """

    def __init__(self, names: list[str], session: WorkerSession, *, may_purge: bool) -> None:
        self._session, directory = session, session.recorder.run_dir
        self._run = TrackedRun(uuid.uuid4().hex, directory and directory.resolve())
        self._writers: dict[str, MetricWriter] = {}
        self._retry_at = dict.fromkeys(names, 0.0)
        if names:
            session.worker_state.register("shoal.trackers", self)
        if names and may_purge:
            session.on_membership_change.append(self._set_purge_step)
            session.on_state_loaded.append(self._set_purge_step)

    def state_dict(self) -> dict[str, Any]:
        return {"run_id": self._run.id}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._run = replace(self._run, id=state_dict["run_id"])

    def _set_purge_step(self) -> None:
        self._run = replace(self._run, purge_step=self._session.progress.step + 1)

    def write(self, values: dict[str, float], step: int) -> None:
        for name, retry_at in self._retry_at.items():
            if time.monotonic() < retry_at:
                continue
            try:
                with self._session.recorder.busy():
                    (self._writers.get(name) or self._open(name)).write(values, step)
            except Exception as error:
                self._retry_at[name] = time.monotonic() + RETRY_SECONDS
                _log.warning(
                    "Cannot log to %s (%s). Skipping it for %g s.", name, error, RETRY_SECONDS
                )

    def _open(self, name: str) -> MetricWriter:
        self._writers[name] = WRITERS[name](self._run)
        # Exit handlers run in reverse order, and the fleet must close before the library does.
        for close in self._session.on_exit:
            atexit.register(close)
        return self._writers[name]

    def close(self, *, failed: bool = False) -> None:
        while self._writers:
            name, writer = self._writers.popitem()
            try:
                writer.close(failed=failed)
            except Exception as error:
                _log.warning("Cannot finish the %s run: %s", name, error)
