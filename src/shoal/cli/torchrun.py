"""Translate torchrun's options into those of ``shoal run``."""

from __future__ import annotations

import os
import re
import signal
import socket
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, ClassVar

import typer

from shoal._support.worker_env import TOKEN_VARIABLE
from shoal.distributed.control.client import MAX_PORT
from shoal.distributed.control.http import join_address, listen
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig, count_devices, is_loopback
from shoal.launcher.rundir import read_token

RENDEZVOUS_PORT = 29400
MASTER_PORT = 29500

_RESERVED_SIGNALS = (signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD)
_PYTHON_ONLY = "shoal runs Python scripts, or modules with -m"
_NOT_NEEDED = "shoal needs no such setting. Omit it"
_OUTPUT = (
    "shoal shows the primary worker's output, or every worker's with --all-output, and logs all"
)
UNSUPPORTED = {
    "--rdzv-conf": "Use --gather-seconds, --patience and --timeout",
    "--log-dir": "Use --run-dir, whose logs directory has each worker's output",
    "--shutdown-timeout": "Use --drain-seconds",
    "--event-log-handler": "Events go to events.jsonl in --run-dir",
    "--numa-binding": "Start shoal run under numactl",
    "--virtual-local-rank": "Each worker uses the GPU with the index LOCAL_RANK. Omit it",
    "--no-python": _PYTHON_ONLY,
    "--run-path": _PYTHON_ONLY,
    "--monitor-interval": _NOT_NEEDED,
    "--start-method": _NOT_NEEDED,
    "--role": _NOT_NEEDED,
    "--use-env": _NOT_NEEDED,
    "--exit-barrier-timeout": _NOT_NEEDED,
    "--print-completion": _NOT_NEEDED,
    "-t": _OUTPUT,
    "--tee": _OUTPUT,
    "-r": _OUTPUT,
    "--redirects": _OUTPUT,
    "--local-ranks-filter": _OUTPUT,
    "--logs-specs": _OUTPUT,
    "--duplicate-stdout-filters": _OUTPUT,
    "--duplicate-stderr-filters": _OUTPUT,
    "--log-line-prefix-template": _OUTPUT,
}
"""What to do instead of each option that has no meaning in shoal."""


@dataclass(frozen=True, kw_only=True)
class TorchrunOptions:
    """torchrun's options, by their names. None means that one was not given."""

    TITLE: ClassVar[str] = "torchrun's options, also with underscores"

    # Kubeflow sets the PET_ variables.
    nproc_per_node: Annotated[
        str | None,
        typer.Option(
            "--nproc-per-node",
            metavar="N|gpu|cpu|auto",
            envvar="PET_NPROC_PER_NODE",
            help="A fixed number of workers on each machine.",
        ),
    ] = None
    nnodes: Annotated[
        str | None,
        typer.Option(
            "--nnodes",
            metavar="N|MIN:MAX",
            envvar="PET_NNODES",
            help="Number of machines. Run the same command on each, with the same SHOAL_TOKEN.",
        ),
    ] = None
    standalone: Annotated[
        bool,
        typer.Option(
            "--standalone", envvar="PET_STANDALONE", help="Use one machine, as by default."
        ),
    ] = False
    rdzv_endpoint: Annotated[
        str | None,
        typer.Option(
            "--rdzv-endpoint",
            metavar="HOST:PORT",
            envvar="PET_RDZV_ENDPOINT",
            help="The machine with this address supervises the run, and the others join it.",
        ),
    ] = None
    rdzv_backend: Annotated[
        str | None,
        typer.Option(
            "--rdzv-backend",
            metavar="c10d|static",
            envvar="PET_RDZV_BACKEND",
            help="Accepted, and not needed.",
        ),
    ] = None
    rdzv_id: Annotated[
        str | None,
        typer.Option(
            "--rdzv-id",
            metavar="ID",
            envvar="PET_RDZV_ID",
            help="Only machines with the same id can join.",
        ),
    ] = None
    master_addr: Annotated[
        str | None,
        typer.Option(
            "--master-addr",
            metavar="HOST",
            envvar="PET_MASTER_ADDR",
            help="The host of --rdzv-endpoint.",
        ),
    ] = None
    master_port: Annotated[
        int | None,
        typer.Option(
            "--master-port",
            metavar="PORT",
            envvar="PET_MASTER_PORT",
            help="The port of --master-addr, 29500 by default.",
        ),
    ] = None
    node_rank: Annotated[
        int | None,
        typer.Option(
            "--node-rank",
            metavar="N",
            envvar="PET_NODE_RANK",
            help="Node 0 supervises. The others get their ranks in the order in which they join.",
        ),
    ] = None
    local_addr: Annotated[
        str | None,
        typer.Option(
            "--local-addr",
            metavar="ADDRESS",
            envvar="PET_LOCAL_ADDR",
            help="With several machines: --advertise.",
        ),
    ] = None
    signals_to_handle: Annotated[
        str,
        typer.Option(
            "--signals-to-handle",
            metavar="NAMES",
            envvar="PET_SIGNALS_TO_HANDLE",
            help="More signals that stop the run, with commas. In restart mode the ranks get the same one.",
        ),
    ] = ""

    def apply(self, config: LaunchConfig) -> LaunchConfig:
        """Set the fleet's size. As under torchrun, it does not train below the smallest number of nodes."""
        if self.rdzv_backend not in (None, "c10d", "static"):
            raise UsageError(
                f"--rdzv-backend {self.rdzv_backend} is not supported, because the first machine "
                "is the rendezvous. Omit it, and pass that machine as --rdzv-endpoint HOST:PORT."
            )
        fewest, most = self._parse_nodes()
        if self.nproc_per_node is None and most == 1:
            return config
        text = self.nproc_per_node or str(config.start)
        if not re.fullmatch(r"auto|cpu|gpu|[1-9]\d*", text):
            raise UsageError(f"--nproc-per-node {text} is invalid. Use a number, gpu, cpu or auto.")
        local = int(text) if text.isdecimal() else count_devices(text)
        return replace(
            config,
            start=local,
            minimum=fewest * local,
            maximum=config.maximum if config.group_by == "machine" else most * local,
            advertise=(most > 1 and self.local_addr) or config.advertise,
        )

    def find_endpoint(self) -> tuple[str, int] | None:
        """Return the host and port of the first machine, or None if the run has only one."""
        if self._parse_nodes()[1] == 1:
            return None
        if not (self.rdzv_endpoint or self.master_addr):
            raise UsageError(
                f"--nnodes {self.nnodes} needs the first machine's address. Pass --rdzv-endpoint "
                "HOST:PORT on every machine, or --auto-resume with a --run-dir that they share."
            )
        text = self.rdzv_endpoint or join_address(
            str(self.master_addr), self.master_port or MASTER_PORT
        )
        found = re.fullmatch(r"(\[.+\]|[^:]+)(?::(\d+))?", text)
        port = int(found[2] or RENDEZVOUS_PORT) if found else 0
        if found is None or not 0 < port <= MAX_PORT:
            raise UsageError(f"The endpoint {text} is invalid. Use HOST:PORT with a fixed port.")
        return found[1].strip("[]"), port

    def _parse_nodes(self) -> tuple[int, int]:
        found = re.fullmatch(r"([1-9]\d*)(?::(\d+))?", self.nnodes or "1")
        if found is None or int(found[1]) > int(found[2] or found[1]):
            raise UsageError(
                f"--nnodes {self.nnodes} is invalid. Use N or MIN:MAX, such as 2 or 1:4."
            )
        fewest, most = int(found[1]), int(found[2] or found[1])
        if self.standalone and most > 1:
            raise UsageError(f"--standalone means one machine. Omit it, or --nnodes {self.nnodes}.")
        if not 0 <= (self.node_rank or 0) < most:
            raise UsageError(
                f"--node-rank {self.node_rank} must be below --nnodes, which is {most}."
            )
        return fewest, most

    def place_supervisor(self, config: LaunchConfig, host: str, port: int) -> LaunchConfig | None:
        """Return the settings with which this machine supervises the run, or None if it has to join.

        The supervisor is node 0, or without ``--node-rank`` the machine that has the address ``host``.
        """
        if self.node_rank:
            return None
        try:
            with listen(host) as probe:
                address = str(probe.getsockname()[0])
        except UsageError:
            if self.node_rank is None:
                return None
            address = ""
        if own := config.explicit_address:
            bind = own if own == address else "0.0.0.0"
            return replace(
                config, bind=bind if is_loopback(config.bind) else config.bind, port=port
            )
        if not address or (is_loopback(address) and not is_loopback(host)):
            raise UsageError(
                f"On this machine, {host} is {address or 'not a local address'}, which the others cannot "
                "reach. Add --local-addr with this machine's IP address."
            )
        return replace(config, bind=address, port=port)


def parse_signals(text: str) -> tuple[int, ...]:
    """Parse ``--signals-to-handle``."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    for name in names:
        if name not in signal.Signals.__members__ or signal.Signals[name] in _RESERVED_SIGNALS:
            raise UsageError(
                f"--signals-to-handle has {name}, which cannot stop a run. Use names such as "
                "SIGTERM,SIGUSR1."
            )
    return tuple(signal.Signals[name] for name in names)


def share_token(token_file: Path | None, rdzv_id: str | None) -> None:
    """Set the run's token from the one that all machines were given. Jobs with other ids cannot join."""
    if token_file is None and not os.environ.get(TOKEN_VARIABLE):
        raise UsageError(
            "A run on several machines needs a shared secret. Give all of them the same "
            "SHOAL_TOKEN or --token-file, for example the output of `openssl rand -hex 16`."
        )
    os.environ[TOKEN_VARIABLE] = read_token(token_file) + (
        f"-{rdzv_id.encode().hex()}" if rdzv_id else ""
    )


def is_listening(host: str, port: int) -> bool:
    """Return whether a launcher on this machine already has the endpoint."""
    try:
        socket.create_connection((host, port), timeout=1).close()
    except OSError:
        return False
    return True
