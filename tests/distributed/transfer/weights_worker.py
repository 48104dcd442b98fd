"""A worker for the transfer tests that reads commands and writes replies as JSON lines."""

from __future__ import annotations

import json
import os
import secrets
import signal
import sys
import time
import warnings
from pathlib import Path

import torch

from shoal._support.processes import die_with_parent
from shoal.distributed.transfer import leftovers, shm
from shoal.distributed.transfer.client import FetchedSnapshot, fetch, relay
from shoal.distributed.transfer.leftovers import sweep
from shoal.distributed.transfer.server import WeightServer
from shoal.distributed.transfer.shm import SharedTensorHandle, SharedTensorPool, map_shared_tensor
from shoal.errors import ShoalError

TOKEN = "the run's secret"
IN_SHARED_MEMORY = (leftovers, shm)
_pool = SharedTensorPool(TOKEN)
_held: list[torch.Tensor] = []


def vector(numbers: int, seed: int = 0) -> dict[str, torch.Tensor]:
    """The same weights in every process."""
    generator = torch.Generator().manual_seed(seed)
    return {"w": torch.randn(numbers, generator=generator), "steps": torch.tensor(seed)}


def _describe(fetched: FetchedSnapshot) -> dict[str, object]:
    return {
        "digest": fetched.digest,
        "payload_by_source": fetched.payload_by_source,
        "source": fetched.source,
        "shared": fetched.shared,
    }


def _obey(server: WeightServer, command: dict[str, object]) -> dict[str, object]:
    match command:
        case {"do": "publish", "numbers": int(numbers), **more}:
            server.publish("k", vector(numbers), shared=bool(more.get("shared"))).prepare()
            return {}
        case {"do": "relay", "sources": list(sources)}:
            return _describe(relay(server, "k", sources, TOKEN, idle_seconds=10.0))
        case {"do": "fetch", "sources": list(sources)}:
            return _describe(fetch(sources, "k", TOKEN, idle_seconds=10.0))
        case {"do": "served"}:
            assert server.drain(10.0)
            return {"payload_bytes": server.payload_bytes}
        case {"do": "borrow", "handle": handle}:
            _held.append(map_shared_tensor(SharedTensorHandle.from_json(handle)))
            return {}
        case {"do": "lend", "numbers": int(numbers), **more}:
            if more.get("dies"):
                _held.clear()
                secrets.token_bytes = lambda _: os.kill(os.getpid(), signal.SIGKILL)  # pyright: ignore
            found = _pool.share(vector(numbers)["w"])
            assert found is not None
            _held.append(found[1])
            return {"lent": vars(found[0])}
        case {"do": "sweep"}:
            return {"removed": sweep(TOKEN)}
        case {"do": "fork"}:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # Python warns of threads: the child only sleeps
                child = os.fork()
            if child == 0:
                time.sleep(60)
                os._exit(0)
            return {"child": child}
    raise ValueError(f"{command}")


def main() -> None:
    die_with_parent()
    torch.set_num_threads(1)
    if folder := os.environ.get("WEIGHTS_WORKER_FOLDER"):
        for module in IN_SHARED_MEMORY:
            module.FOLDER = Path(folder)
    server = WeightServer("127.0.0.1", TOKEN, idle_seconds=10.0)
    print(json.dumps({"address": server.address}), flush=True)
    for line in sys.stdin:
        try:
            answer = _obey(server, json.loads(line))
        except ShoalError as error:
            answer = {"error": type(error).__name__, "text": str(error)}
        print(json.dumps(answer), flush=True)
    server.close()


if __name__ == "__main__":
    main()
