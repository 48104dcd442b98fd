"""Keep a fork, such as a loader process, from collecting its parent's garbage.

A fork cannot use its parent's CUDA context, so it aborts when it frees a CUDA event or a pinned tensor
that was copied to a GPU. Garbage can hold those, for example in the traceback of a failed step.
"""

from __future__ import annotations

import gc
import os
import threading

import torch

from shoal._support.patches import Patch

_FORKS = Patch(
    "The garbage collector in a fork of a worker that has started CUDA",
    active="From `shoal.init`",
    purpose="It ignores inherited objects, because a loader process that frees one of CUDA's aborts.",
)


class _Fork(threading.local):
    """The fork that this thread is making."""

    has_paused_collector = False


_fork = _Fork()
_is_registered = False


def keep_garbage_in_forks() -> None:
    """Cover all later forks, including the loaders that the script iterates itself."""
    global _is_registered
    if not _is_registered and hasattr(os, "register_at_fork"):
        _is_registered = True
        # Other hooks run before ours in the child, and could start a collection. So it starts paused.
        os.register_at_fork(before=_pause, after_in_parent=_resume, after_in_child=_freeze)


def _pause() -> None:
    if torch.cuda.is_initialized() and gc.isenabled():
        _fork.has_paused_collector = True
        gc.disable()


def _resume() -> None:
    if _fork.has_paused_collector:
        _fork.has_paused_collector = False
        gc.enable()


def _freeze() -> None:
    if _fork.has_paused_collector:
        gc.freeze()
    _resume()
