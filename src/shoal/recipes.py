"""The workloads of the built-in recipes, for studies and simulations."""

from shoal.papers.recipes import workload

__all__ = ["workload"]
