"""Plain loops under sync rules. The oracles are ``fleet.backward``, and the rules in plain PyTorch."""

import json
import math
import subprocess
import sys
from itertools import pairwise

import pytest
import torch
from torch import nn

from tests.fleet.plain_loop import disturbed_worker, rule_worker
from tests.fleet.plain_loop.rule_worker import CASES, EPOCHS, PAIRS, PERIOD, flatten

# The first test includes the one launch of all cases.
pytestmark = [pytest.mark.processes, pytest.mark.timeout(450)]

EVENTS = """
event = [
    { at_step = 50, kill = 1, name = "w0" },
    { at_step = 200, leave = 1 },
    { at_step = 260, join = 1 },
]
"""
COLLECTIVES = """\
import torch, shoal, torch.distributed as dist
shoal.init_process_group()
dist.init_process_group("gloo")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
fleet = shoal.init(model, optimizer)
for x in fleet.batches(torch.ones(64, 1), local_batch=4):
    model(x).mean().backward()
    optimizer.step()
    dist.all_reduce(torch.ones(1))
    dist.all_gather([torch.ones(1), torch.ones(1)], torch.ones(1))
"""


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rules")
    options = ["--workers", "2:2", "--no-report", "--max-restarts", "0", "--run-dir", "run"]
    command = [sys.executable, "-m", "shoal", "run", *options, rule_worker.__file__, "."]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    return {
        name: [torch.load(directory / f"{name}-{rank}.pt") for rank in range(2)] for name in CASES
    }


@pytest.mark.parametrize("name", PAIRS)
def test_a_plain_loop_ends_with_the_weights_of_fleet_backward(results, name):
    for plain, explicit in zip(results[f"{name}-plain"], results[f"{name}-explicit"], strict=True):
        assert plain["batches"] == explicit["batches"]
        assert torch.equal(plain["weights"], explicit["weights"])
        assert not torch.equal(plain["weights"], flatten(rule_worker.create_model()))


@pytest.mark.parametrize("name", PAIRS)
def test_between_epochs_its_module_is_the_model_that_fleet_evaluate_uses(results, name):
    for plain, explicit in zip(results[f"{name}-plain"], results[f"{name}-explicit"], strict=True):
        assert len(plain["between_epochs"]) == EPOCHS
        torch.testing.assert_close(plain["between_epochs"], explicit["evaluated"], rtol=0, atol=0)


def replay(case, batches_by_worker):
    """Train the workers' batches by the papers' equations, and return the output model."""
    data = rule_worker.create_data(case.samples)
    models = [rule_worker.create_model() for _ in batches_by_worker]
    optimizers = [rule_worker.create_optimizers(model, 1)[0] for model in models]
    schedulers = [rule_worker.create_scheduler(optimizer) for optimizer in optimizers]
    losses = [[] for _ in models]
    center = flatten(models[0]).requires_grad_()
    outer = torch.optim.SGD([center], lr=0.7, momentum=0.9, nesterov=True)

    def find_leader():
        return min(range(len(models)), key=lambda worker: sum(losses[worker][-10:]))

    updates = len(batches_by_worker[0]) // 2
    for update in range(updates):
        for worker, batches in enumerate(batches_by_worker):
            inputs, targets, _ = data[batches[2 * update] + batches[2 * update + 1]]
            loss = nn.functional.mse_loss(models[worker](inputs), targets)
            optimizers[worker].zero_grad()
            loss.backward()
            optimizers[worker].step()
            schedulers[worker].step()
            losses[worker].append(loss.item())
        if (update + 1) % PERIOD:
            continue
        weights = torch.stack([flatten(model) for model in models])
        if case.sync.name == "leader":
            weights = weights.lerp(weights[find_leader()], 0.1)
        elif update + 1 < updates:  # The last round only averages.
            center.grad = center.detach() - weights.mean(0)
            outer.step()
            weights[:] = center.detach()
        for model, row in zip(models, weights, strict=True):
            nn.utils.vector_to_parameters(row.clone(), model.parameters())
    weights = torch.stack([flatten(model) for model in models])
    return weights[find_leader()] if case.sync.name == "leader" else weights.mean(0)


@pytest.mark.parametrize(
    "name", ["accumulating_leader", "accumulating_diloco", "two_passes", "updates"]
)
def test_a_rule_counts_the_updates_of_a_script_that_accumulates(results, name):
    batches = [seen["batches"] for seen in results[name]]
    assert batches[0] != batches[1]
    for seen in results[name]:
        torch.testing.assert_close(seen["weights"], replay(CASES[name], batches))


@pytest.mark.parametrize("name", [name for name in CASES if not name.endswith("explicit")])
def test_a_plain_loop_trains_each_sample_once_per_epoch(results, name):
    first, second = results[name]
    # These runs are too short for the papers' pull and outer momentum, which is their only warning.
    is_short = CASES[name].sync in (rule_worker.LEADER, rule_worker.DILOCO)
    starts = [warning.partition(",")[0] for warning in first["warnings"]]
    assert (starts, second["warnings"]) == ([f"With sync_every={PERIOD}"] * is_short, [])
    assert torch.equal(first["weights"], second["weights"])
    torch.testing.assert_close(first["between_epochs"], second["between_epochs"], rtol=0, atol=0)
    if name != "updates":  # That script draws its own samples.
        trained = [
            index for seen in (first, second) for batch in seen["batches"] for index in batch
        ]
        assert sorted(trained) == sorted([*range(CASES[name].samples)] * EPOCHS)


@pytest.mark.parametrize("decay", rule_worker.UNEVEN)
def test_a_fast_worker_keeps_the_last_rate_of_its_decay(results, decay):
    fast, slow = results[decay]
    assert len(fast["batches"]) > len(slow["batches"]) + 2 * CASES[decay].accumulation
    assert fast["last_lr"] < 0.01 * 0.05


@pytest.mark.parametrize("decay", rule_worker.UNEVEN)
def test_the_batch_number_follows_the_fleet_in_whole_updates(results, decay):
    length = CASES[decay].samples // (2 * rule_worker.BATCH)
    for seen in results[decay]:
        indices = seen["indices"]
        assert 0.6 * length < max(indices) < length
        assert all(after == before + 1 for before, after in pairwise(indices) if after % 2)


def test_without_a_failure_it_counts_each_batch_under_fixed_rounds(results):
    for seen in results["accumulating_leader"]:
        assert seen["indices"] == list(range(10)) * EPOCHS


@pytest.mark.parametrize(
    "sync",
    [
        "diloco:sync_every=4",
        pytest.param("leader:sync_every=4,trigger=total-count", marks=pytest.mark.release_check),
        pytest.param("leader:sync_every=4,trigger=background", marks=pytest.mark.release_check),
    ],
)
@pytest.mark.release_check
def test_all_workers_validate_one_model_through_a_kill_a_leave_and_a_join(sync, tmp_path):
    (tmp_path / "events.toml").write_text(EVENTS)
    options = ["--workers", "1:3", "--sync", sync, "--script", "events.toml", "--run-dir", "run"]
    command = [sys.executable, "-m", "shoal", "run", "--no-report", *options]
    done = subprocess.run(
        [*command, disturbed_worker.__file__], cwd=tmp_path, capture_output=True, text=True
    )
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert [line for line in output.splitlines() if "warning" in line.lower()] == []
    assert (tmp_path / "w3.jsonl").exists()
    rows = {line for log in tmp_path.glob("w*.jsonl") for line in log.read_text().splitlines()}
    rows = sorted(map(json.loads, rows), key=lambda row: row["epoch"])
    epochs = disturbed_worker.EPOCHS
    assert [row["epoch"] for row in rows] == list(range(epochs))
    rates = [0.005 * (1 + math.cos(math.pi * (epoch + 1) / epochs)) for epoch in range(epochs)]
    assert [row["lr"] for row in rows] == pytest.approx(rates)
    assert rows[-1]["accuracy"] > 0.8


def test_a_collective_inside_an_epoch_is_named_with_its_line(tmp_path):
    (tmp_path / "train.py").write_text(COLLECTIVES)
    options = ["--no-report", "--workers", "2:2", "--sync", "leader"]
    command = [sys.executable, "-m", "shoal", "run", *options, "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    output = done.stdout + done.stderr
    assert done.returncode == 2, output
    assert "train.py:10 counts this worker's value for every worker" in output
    assert "train.py:11 cannot work" in output
