"""Describe what 0.8 and earlier releases have stored of a Lightning ``Trainer``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from shoal.migrate import trainers
from shoal.migrate.trainers import ConvertedState, State


@dataclass(frozen=True)
class SaverState:
    """A ``ModelCheckpoint``'s own state, and its last save."""

    own: State
    saved_step: int
    saved_path: str


@dataclass(frozen=True, kw_only=True)
class LightningState:
    """Callbacks are named by their ``state_key``.

    Attributes:
        loop: The state of the fit loop.
        summaries: The states of the module's metrics over all ranks' samples, by submodule.
        table_rows: Those of each ``CSVLogger``.
        callbacks, averages, datamodule: The states that no checkpoint of Lightning's holds. ``averages``
            has those of ``WeightAveraging``.
    """

    loop: State
    callback_metrics: State
    logged_metrics: State
    summaries: State
    waits_to_stop: bool
    savers: dict[str, SaverState]
    table_rows: list[int]
    callbacks: dict[str, State]
    averages: dict[str, State]
    datamodule: State | None


def describe_trainer(state: ConvertedState) -> LightningState:
    """Return a new copy, or raise ``UsageError`` if the state is another framework's."""
    stored = state.read_framework("lightning", "loop")
    # Up to 0.3, no `on_save_checkpoint` has run.
    separate: State = {} if state.has_run_save_hooks else stored["callbacks"]
    return LightningState(
        loop=stored["loop"],
        callback_metrics=stored["metrics"],
        logged_metrics=stored.get("logged", {}),
        summaries=stored.get("summaries", {}),
        waits_to_stop=stored.get("waits_to_stop", False),
        savers=_describe_savers(stored),
        table_rows=stored.get("rows", []),
        callbacks={key: each["own"] for key, each in separate.items() if each.get("own")},
        averages={key: each["average"] for key, each in separate.items() if each.get("average")},
        datamodule=None if state.has_run_save_hooks else stored["datamodule"],
    )


def _describe_savers(stored: State) -> dict[str, SaverState]:
    return {
        key: SaverState(each["own"], each["saved_step"], each.get("saved_path", ""))
        for key, each in stored["callbacks"].items()
        if "saved_step" in each
    }


def describe_files(
    state: ConvertedState, root: str, save_dirs: Sequence[str], names: Sequence[Mapping[str, Any]]
) -> State:
    """Return the files' part of a mark, without its tables. The arguments replace what is not stored.

    Args:
        root, save_dirs: The trainer's root directory, and its loggers'.
        names: For each ``ModelCheckpoint``, the settings that name its files.
    """
    stored = state.read_framework("lightning", "loop")
    # They are matched by position, since a saver's key has settings that its set-up may still change.
    dirpaths = (each.own["dirpath"] for each in _describe_savers(stored).values())
    stored_names = iter(stored.get("names", {}).values())
    savers = [{"dirpath": next(dirpaths, None), **next(stored_names, own)} for own in names]
    loggers = zip(stored.get("save_dirs") or save_dirs, stored["versions"], strict=False)
    root = stored.get("root_dir") or root
    directories = {
        **{name: stored.get(name) for name in ("command", "start_dir", "cwd")},
        "root": root,
        "primary_root": root,
        "loggers": list(map(list, loggers)),
        "savers": savers,
    }
    return {"logs": {}, "saves": 0, "directories": directories, "known": stored.get("files", [])}


def name_owners(objects: Sequence[Any]) -> dict[str, Any]:
    """Name the objects as the stored attributes do. Those of a ``LearningRateMonitor`` have another form."""
    owners = trainers.name_owners(objects)
    return owners | {f"{name}'s": owner for name, owner in owners.items()}
