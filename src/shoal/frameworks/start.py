"""A worker's place in the run before it has joined."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any

from shoal._support.worker_env import worker_env
from shoal.distributed.control.setup_client import holding_turn, read_start_position


def is_first_worker() -> bool:
    """Whether this worker started the run as rank 0. Its replacement finds its files in use."""
    return worker_env.name in ("", "w0")


def may_join_a_run() -> bool:
    """Whether the run may be under way, so that it does not need the checkpoint that it began from."""
    return worker_env.is_launched and (not is_first_worker() or worker_env.is_resume)


def count_start_workers() -> int:
    """Return the number of workers that the launcher started with. Groups plan for one."""
    return _read_position(os.getpid())[1] if worker_env.is_launched else 1


def read_start_rank() -> int:
    """Return the rank that this worker has before it joins. A replacement gets its predecessor's.

    An additional worker never has 0, even if the run started with one worker.
    """
    return _read_position(os.getpid())[0] if worker_env.is_launched else 0


@cache
def _read_position(pid: int) -> tuple[int, int]:
    return (int(not is_first_worker()), 1) if worker_env.has_groups else read_start_position()


def taking_turns() -> AbstractContextManager[Any]:
    """Run a block on one worker at a time. Any of them may be the first on its machine."""
    return holding_turn() if worker_env.is_launched else nullcontext()
