"""See :mod:`shoal.workloads`."""

from shoal.study.workloads.ghost_norm import GhostBatchNorm as GhostBatchNorm
