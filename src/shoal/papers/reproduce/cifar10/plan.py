"""Read ``plan.toml``. As a script, print the arguments of ``shoal reproduce cifar10`` that run it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from importlib import resources
from typing import Any

from shoal._support.config import read_toml
from shoal.papers.reproduce.paper import load_paper


@dataclass(frozen=True, kw_only=True)
class PlannedSeeds:
    """The new seeds of a claim. ``cpu_seconds`` has the cost of one run of each method to train."""

    cpu_seconds: Mapping[str, float]
    first_seed: int = 0
    count: int = 0

    @property
    def seeds(self) -> range:
        return range(self.first_seed, self.first_seed + self.count)

    @property
    def hours_per_seed(self) -> float:
        return sum(self.cpu_seconds.values()) / 3600


def load_plan() -> dict[str, PlannedSeeds]:
    """Return the plan by claim, in its order."""
    path = resources.files("shoal.papers.reproduce.cifar10") / "plan.toml"
    entries: dict[str, Any] = read_toml(path, "the plan")
    return {id: PlannedSeeds(**entry) for id, entry in entries.items()}


def list_planned_runs() -> dict[tuple[str, int], list[str]]:
    """Return the methods to train for each experiment and seed, in the plan's order.

    A shared method belongs to the experiment that stores its runs.
    """
    experiments = {id: e for e in load_paper("cifar10").experiments for id in e.claims}
    runs: dict[tuple[str, int], list[str]] = {}
    for id, planned in load_plan().items():
        experiment = experiments[id]
        for seed in planned.seeds:
            for method in planned.cpu_seconds:
                owner = experiment.settings.get("shared", {}).get(method, experiment.name)
                runs.setdefault((owner, seed), []).append(method)
    return runs


if __name__ == "__main__":
    for name, seed in list_planned_runs():
        print(f"--only {name} --seed {seed}")
