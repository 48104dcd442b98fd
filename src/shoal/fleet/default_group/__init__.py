"""A default process group for ``torch.distributed`` that follows the fleet's membership."""

from shoal.fleet.default_group.registration import (
    attach,
    detach,
    init_process_group,
    install,
    outside_peers,
    read_backend,
    read_position,
    read_start_workers,
)

__all__ = [
    "attach",
    "detach",
    "init_process_group",
    "install",
    "outside_peers",
    "read_backend",
    "read_position",
    "read_start_workers",
]
