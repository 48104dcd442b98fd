"""Check sync rules on real processes, with a mid-period join and a leave.

Usage::

    def test_my_rule(tmp_path: Path) -> None:
        check_in_fleets({"mine": MyRule(sync_every=4)}, tmp_path)

Three processes train a small classifier under each rule in turn. The leaving worker never uses one
branch of the model. Every sample must be trained once per epoch, and the remaining workers must end
with equal step counts and the same finite model. Under an averaging rule, the others train again what
the leaving worker drew after its last round, because those updates leave with it.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import shoal
from shoal.distributed.elastic.world import ElasticWorld
from shoal.sync.base import SyncRule
from tests.support.links import BoardLink
from tests.support.processes import WorkerProcesses
from tests.support.sync_processes import create_boards

WORKERS, LEAVER, JOINER = 3, 1, 2
SAMPLES, EPOCHS, LOCAL_BATCH = 96, 4, 4
ENTER_STEP, LEAVE_STEP = 6, 10
PATIENCE_SECONDS, HOLD_SECONDS = 60.0, 0.25


class Branched(nn.Module):
    """A classifier with BatchNorm and a branch that may be left out."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU())
        self.head, self.branch = nn.Linear(8, 3), nn.Linear(8, 3)

    def forward(self, x: Tensor, uses_branch: bool) -> Tensor:
        hidden = self.body(x)
        return self.head(hidden) + (self.branch(hidden) if uses_branch else 0.0)


def samples() -> tuple[Tensor, Tensor, Tensor]:
    """Return inputs, labels and sample indices."""
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(SAMPLES, 6, generator=generator)
    return x, (x @ torch.randn(6, 3, generator=generator)).argmax(1), torch.arange(SAMPLES)


def train_in_turn(
    directory: str, slot: int, rules: Sequence[SyncRule[Any]], result: str, device: str = "cpu"
) -> None:
    """Train under each rule as one worker, and save the outcomes to ``result``."""
    torch.set_num_threads(1)
    os.environ["RANK"] = str(slot)  # Keeps file names distinct without a supervisor.
    torch.save(
        [_train(f"{directory}/board{n}", slot, rule, device) for n, rule in enumerate(rules)],
        result,
    )


def _train(board: str, slot: int, rule: SyncRule[Any], device: str) -> dict[str, Any]:
    entering, entered, left = (Path(f"{board}.{what}") for what in ("entering", "entered", "left"))
    if slot == JOINER:
        _await(entering)
    world = ElasticWorld(BoardLink(board, slot=slot), min_workers=2, device=device)
    torch.manual_seed(slot)
    model = Branched()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    fleet = shoal.init(model, optimizer, sync=rule, world=world, device=device)
    drawn: list[int] = []
    steps = 0
    try:
        for _ in fleet.epochs(EPOCHS):
            for x, y, numbers in fleet.batches(samples(), local_batch=LOCAL_BATCH):
                if fleet.samples_seen >= SAMPLES * EPOCHS // 2:
                    _hold(entered, left)
                fleet.backward(nn.functional.cross_entropy(model(x, slot != LEAVER), y))
                if slot == LEAVER and steps >= LEAVE_STEP and entered.exists():
                    world.request_leave()
                if not fleet.step():
                    continue
                drawn += numbers.tolist()
                steps += 1
                if slot == 0 and steps == ENTER_STEP:
                    entering.touch()
                if slot == JOINER:
                    entered.touch()
    except SystemExit:
        left.touch()
    stayed = slot != LEAVER
    output = fleet._strategy.output_model(None, exchange=False) if stayed else model
    found = {
        "drawn": drawn,
        "step": fleet.step_count,
        "weights": nn.utils.parameters_to_vector(output.parameters()).detach().cpu(),
    }
    fleet.close()
    return found


def _hold(entered: Path, left: Path) -> None:
    """Slow down late steps until the join and the leave have happened."""
    over = time.monotonic() + HOLD_SECONDS
    while time.monotonic() < over and not (entered.exists() and left.exists()):
        time.sleep(0.005)


def _await(path: Path) -> None:
    limit = time.monotonic() + PATIENCE_SECONDS
    while not path.exists():
        if time.monotonic() > limit:
            raise TimeoutError(f"Timed out waiting for {path.name}.")
        time.sleep(0.005)


def check_in_fleets(
    rules: Mapping[str, SyncRule[Any]],
    directory: Path,
    *,
    worker: Callable[[str, int, Sequence[SyncRule[Any]], str], None] = train_in_turn,
) -> None:
    """Check each rule through a join and a leave.

    Args:
        rules: Rules by label, with periods of a few steps.
        directory: An empty directory for logs and results.
        worker: The worker's entry point, which must call :func:`train_in_turn`.

    Raises:
        AssertionError: A check failed.
        ChildFailed: A process failed.
    """
    files = [directory / f"fleets{slot}.pt" for slot in range(WORKERS)]
    with WorkerProcesses(directory, {"OMP_NUM_THREADS": "1"}) as herd:
        create_boards(herd, [directory / f"board{n}" for n in range(len(rules))], WORKERS)
        start = partial(herd.start, worker, str(directory))
        children = [
            start(slot, list(rules.values()), str(file), name=f"w{slot}")
            for slot, file in enumerate(files)
        ]
        for child in children:
            child.result(PATIENCE_SECONDS * (1 + len(rules)))
    results = [torch.load(file, weights_only=True) for file in files]
    for (label, rule), *found in zip(rules.items(), *results, strict=True):
        _check(label, rule, found)


def _check(label: str, rule: SyncRule[Any], found: Sequence[Mapping[str, Any]]) -> None:
    counts = Counter(number for worker in found for number in worker["drawn"])
    # The repeats must be exactly the leaving worker's last samples, of less than one period.
    repeats = counts.total() - SAMPLES * EPOCHS
    averages = rule.capabilities.default_output == "mean"
    if averages and 0 < repeats < (rule.period or 0) * LOCAL_BATCH:
        counts.subtract(found[LEAVER]["drawn"][-repeats:])
    wrong = {n: counts[n] for n in range(SAMPLES) if counts[n] != EPOCHS}
    if wrong:
        raise AssertionError(f"{label}: expected {EPOCHS} uses of each sample, got {wrong}")
    if not all(worker["drawn"] for worker in found):
        raise AssertionError(f"{label}: a worker came too late or left too early to train")
    first, last = found[0], found[JOINER]
    if first["step"] != last["step"]:
        raise AssertionError(
            f"{label}: the remaining workers took {first['step']} and {last['step']} steps"
        )
    if not bool(torch.isfinite(first["weights"]).all()):
        raise AssertionError(f"{label}: the output model is not finite")
    if not torch.equal(first["weights"], last["weights"]):
        raise AssertionError(f"{label}: the remaining workers have different output models")
