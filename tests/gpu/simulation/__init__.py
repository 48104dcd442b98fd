"""Simulated GPUs, which ``SIMULATED_GPUS=N`` installs in pytest and in every process it starts.

The simulation shows device placement, the branches that shoal takes for ``"cuda"``, where the host
waits for the device, and how shoal's NCCL code handles dead peers and failed connections.

It does not show anything about CUDA's or NCCL's own behavior. Kernels are the CPU's and run at once,
so stream order, speed and memory limits are not modelled. Nor are CUDA graphs, sparse tensors,
``torch.compile``, pinned memory, or a process that uses two GPUs.

torch cannot unregister a device, so a process that has installed this cannot run the other tests.
"""

from functools import cache


@cache  # sitecustomize can run twice: at start-up, and when conftest.py imports it.
def install(count: int) -> None:
    """Make torch report ``count`` GPUs. Call this before the process's first backward pass."""
    from tests.gpu.simulation import cuda, device, nccl

    device.install()
    cuda.install(count)
    nccl.install()
