"""Connect to a Ray cluster, ship the working directory and check resource requests."""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ray
from ray._private.state import state as _ray_state
from ray.exceptions import RayError

from shoal.distributed.control.client import MAX_PORT
from shoal.errors import UsageError
from shoal.launcher.rundir import RUNS

CONNECT_SECONDS = 5.0
HEALTH_CHECK_SECONDS = 30.0
# The folder in which Ray unpacks working directories. `ray job submit` runs its command there.
_TEMPORARY_COPIES = "working_dir_files"


@dataclass(frozen=True)
class RayCluster:
    """A connected cluster.

    Attributes:
        directory: The absolute run or study directory, which all nodes must share.
        ships_code: Whether Ray sends the nodes a copy of the working directory. Otherwise that
            contains ``directory``, and they run in it directly.
    """

    directory: Path
    ships_code: bool

    @property
    def has_gpu(self) -> bool:
        """Whether a node has a GPU, or the autoscaler can start one that has."""
        return "GPU" in ray.cluster_resources() or any(n.get("GPU") for n in _list_node_types())

    def list_draining(self) -> set[str]:
        """Return the IDs of the nodes that Ray is about to remove. It has no public call for this."""
        return set(_ray_state.get_draining_nodes())

    def find_shipped_copy(self) -> Path:
        """Return Ray's copy of the working directory on this node."""
        here = {"ray.io/node-id": ray.get_runtime_context().get_node_id()}
        task: Any = ray.remote(lambda: os.getcwd())
        return Path(ray.get(task.options(num_cpus=0, label_selector=here).remote()))

    def locate(self, path: Path) -> Path:
        """Return the path under which processes on the nodes find a file of the user's code."""
        path = Path(os.path.abspath(path))
        return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path

    def count_free(self, resources: Mapping[str, float]) -> int:
        """Estimate how many processes fit now, or raise ``UsageError`` if no node can be large enough."""
        nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
        total = sum(_count_fitting(resources, node) for node in nodes)
        if total == 0 and not any(_count_fitting(resources, n) for n in _list_node_types()):
            offers = {_format({name: node.get(name, 0) for name in resources}) for node in nodes}
            raise UsageError(
                f"No Ray node has {_format(resources)} for one process. The nodes have "
                f"{'; '.join(sorted(offers))}. Add a node, or ask for less with --ray-resource."
            )
        return min(total, _count_fitting(resources, ray.available_resources()))


def parse_resources(assignments: Sequence[str]) -> dict[str, float]:
    """Parse ``--ray-resource`` options. A process takes one CPU by default."""
    resources = {"CPU": 1.0}
    for text in assignments:
        name, _, value = text.rpartition("=")
        try:
            amount = float(value)
        except ValueError:
            amount = math.nan
        is_valid = 0.0001 <= amount < 1 or (amount >= 0 and amount.is_integer())
        if not name or not is_valid or (name == "CPU" and amount == 0):
            raise UsageError(
                f"--ray-resource {text} is invalid. Expected NAME=AMOUNT, such as CPU=4, with a "
                "whole number or a fraction below 1. CPU cannot be 0."
            )
        resources[name] = amount
    return resources


@contextlib.contextmanager
def connect(address: str, directory: Path) -> Iterator[RayCluster]:
    """Connect to an existing cluster, or raise ``UsageError``. This never starts one."""
    if _TEMPORARY_COPIES in directory.resolve().parts:
        raise UsageError(
            f"{directory} is in Ray's temporary copy of the job's working directory, which Ray "
            "deletes. Choose a directory that all nodes mount, by its absolute path."
        )
    _check_address(address)
    is_inside = directory.resolve().is_relative_to(Path.cwd())
    # Other runs' directories hold checkpoints and tokens.
    code = {"working_dir": os.getcwd(), "excludes": [f"/{RUNS}/"]}
    # `ray job submit --working-dir` has shipped it already, and Ray refuses a second one.
    job = json.loads(os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}"))
    if is_inside or "working_dir" in (job.get("runtime_env") or {}):
        code = {}
    try:
        try:
            ray.init(address, runtime_env=code, logging_level=logging.ERROR, log_to_driver=False)
        except (RayError, OSError, RuntimeError, ValueError) as error:
            raise UsageError(f"Cannot start a job on --ray {address}: {error}") from None
        yield RayCluster(directory.resolve(), ships_code=not is_inside)
    finally:
        ray.shutdown()


def _check_address(address: str) -> None:
    """Fail promptly where ``ray.init`` would retry for minutes."""
    advice = "Run shoal on a node of the cluster, with the HOST:PORT that `ray start` printed."
    host, _, port = address.rpartition(":")
    is_valid = host and "/" not in host and port.isdecimal() and int(port) <= MAX_PORT
    if address != "auto" and not is_valid:
        raise UsageError(f"--ray {address} is neither HOST:PORT nor auto. {advice}")
    command = [sys.executable, "-Pm", "ray.scripts.scripts", "health-check", f"--address={address}"]
    try:
        if address != "auto":
            socket.create_connection((host.strip("[]"), int(port)), CONNECT_SECONDS).close()
        done = subprocess.run(command, capture_output=True, text=True, timeout=HEALTH_CHECK_SECONDS)
    except (OSError, UnicodeError) as error:
        reason = str(error)
    except subprocess.TimeoutExpired:
        reason = f"no answer in {HEALTH_CHECK_SECONDS:g} s"
    else:
        if done.returncode == 0:
            return
        reason = " ".join(done.stderr.rpartition("Error: ")[2].split())
    raise UsageError(f"Cannot reach Ray at --ray {address} ({reason}). {advice}")


def _list_node_types() -> list[Mapping[str, float]]:
    """Return the resources of each kind of node that the autoscaler may start."""
    config = _ray_state.get_cluster_config()
    groups = config.node_group_configs if config else []
    return [dict(group.resources) for group in groups if group.max_count]


def _count_fitting(request: Mapping[str, float], offer: Mapping[str, float]) -> int:
    return min(int(offer.get(name, 0) / amount) for name, amount in request.items())


def _format(resources: Mapping[str, float]) -> str:
    return " ".join(f"{name}={amount:g}" for name, amount in resources.items())
