"""Step time against DDP on two network namespaces of two workers, without shared memory between them."""

from __future__ import annotations

import json
import os
import secrets
import sys
from contextlib import ExitStack
from pathlib import Path

from benchmarks.launch import running
from benchmarks.pairing import Row, paired
from benchmarks.slow_link.hosts import ADDRESSES, INTERFACE, linked_hosts

WORKER = Path(__file__).with_name("step_worker.py")
PORT = 7000
# With a burst below a TCP segment of 64 KiB, the kernel splits each one, which takes most of two cores.
BURST_BYTES = 2**18
BITS_PER_SECOND = 1_000_000_000


def machines_rows(out: Path, *, pairs: int) -> list[Row]:
    """Alternate between shoal and DDP at 3 M parameters, in the same four processes."""
    if os.geteuid() != 0:
        print("Skipping the row `machines`, whose namespaces need root.", file=sys.stderr)
        return []
    out = out / "machines"
    out.mkdir()
    log = out / "launchers.log"
    variables = {"SHOAL_TOKEN": secrets.token_hex(16), "GLOO_SOCKET_IFNAME": INTERFACE}
    script = [str(WORKER), "--size=3m", f"--out={out}", f"--pairs={pairs}", "--steps=8"]
    fleet = [
        "--nnodes=2",
        "--nproc-per-node=2",
        f"--master-addr={ADDRESSES[0]}",
        f"--master-port={PORT}",
    ]
    with linked_hosts(2) as hosts, ExitStack() as stack:
        hosts.limit(BITS_PER_SECOND, BURST_BYTES)
        launchers = []
        for rank, prefix in enumerate(hosts.prefixes):
            own = [f"--node-rank={rank}", f"--run-dir={out / f'run-{rank}'}", "--no-report"]
            command = [*prefix, sys.executable, "-m", "shoal", "run", *fleet, *own, *script]
            launchers.append(stack.enter_context(running(command, log, variables)))
        launchers[0].wait(600)
    path = out / "3m-None-w0.json"
    if not path.exists():
        raise RuntimeError(f"The step workers failed:\n{log.read_text()}")
    result = json.loads(path.read_text())
    ours, theirs = zip(*result["pairs"], strict=True)
    note = f"{result['workers']} workers in two network namespaces at 1 Gbit/s, one thread each"
    peer = "torch DDP, gloo, same bucket size"
    return [paired("step_3m_machines", "seconds per step", ours, theirs, peer=peer, note=note)]
