"""Fit the script's own ``torch.distributed.checkpoint`` saves into a run whose workers change."""

from __future__ import annotations

import importlib
import inspect
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from shoal._support.patches import Patch, Undo
from shoal._support.stand_ins import after_stand_ins, note_stand_ins
from shoal._support.torch_internals import DCP_SAVE, DCP_SAVER_MODULE, find_background_saver
from shoal.fleet.default_group.peers import FleetPeers, Peers, PeersChanged
from shoal.fleet.script.caller import find_caller

_log = logging.getLogger(__name__)

SAVE = Patch(
    "The function behind `torch.distributed.checkpoint.save`",
    active="under `--replica-size`, from `shoal.init_process_group()` to `destroy_process_group()`",
    purpose="A save that loses a worker is repeated, since it would lack that worker's chunks.",
)
ASYNC_SAVE = Patch(
    "The thread of `torch.distributed.checkpoint.async_save`",
    active="under `--replica-size`, from `shoal.init_process_group()` to `destroy_process_group()`",
    purpose="The call waits for it, because its collectives use the same connections as the next step.",
)


def make_async_save_wait() -> Undo:
    saver = find_background_saver()
    start = saver.execute_save

    def save(*args: Any, **kwargs: Any) -> Any:
        future = start(*args, **kwargs)
        future.result()
        return future

    return ASYNC_SAVE.set(saver, "execute_save", save)


def make_saves_whole(find_peers: Callable[[], Peers]) -> Undo:
    module = importlib.import_module(DCP_SAVER_MODULE)
    run = getattr(module, DCP_SAVE)

    def save(*args: Any, **kwargs: Any) -> Any:
        arguments = inspect.signature(run).bind(*args, **kwargs).arguments
        peers = find_peers()
        if arguments.get("no_dist") or not isinstance(peers, FleetPeers):
            return run(*args, **kwargs)
        step = peers.step
        has_failed = step is not None and not (peers.is_in_step or step.is_committed)
        while not has_failed:
            membership = peers.session.membership
            try:
                with peers.requiring_all():
                    peers.gather("barrier() before a save", b"")
                    return run(*args, **kwargs)
            except PeersChanged:
                # Without new members, the step has failed or the others are past this call.
                has_failed = peers.session.membership == membership
        return _skip_save(arguments["storage_writer"], is_retried=step is not None)

    return SAVE.set(module, DCP_SAVE, save)


def _skip_save(writer: Any, *, is_retried: bool) -> Any:
    from torch.distributed.checkpoint.filesystem import FileSystemWriter
    from torch.distributed.checkpoint.metadata import Metadata

    _log.warning(
        "The save at %s is skipped, because its step will be retried or the other workers are past it.",
        find_caller(),
    )
    note_stand_ins()  # The script may go on to delete its older saves.
    if isinstance(writer, FileSystemWriter):  # It may also add files to this one.
        writer.fs.mkdir(writer.path)
        if not is_retried:
            after_stand_ins(lambda: _remove_if_empty(writer.path))
    return Metadata({})


def _remove_if_empty(directory: Any) -> None:
    with suppress(OSError):
        os.rmdir(directory)
