"""``--sync`` on an unedited trainer, against the same rule on stacked replicas in one process."""

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch

from shoal.fleet.overrides.imposed_sync import impose_sync
from shoal.fleet.strategies.factory import RoundOptions
from shoal.launcher.worker.ports import reserve_port
from shoal.sync.base import Signals
from shoal.sync.last_round import without_outer_step
from shoal.sync.stacked import Stacked
from tests.trainers.job import list_resumed_steps
from tests.trainers.options_job import FRAMEWORKS, OptionsJob

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["transformers.trainer", "lightning.pytorch"]
DILOCO = "diloco:sync_every=2,outer_lr=0.9,outer_momentum=0.3"
LEADER = "leader:sync_every=2,pull=0.6,output=leader"


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parent)
    monkeypatch.setattr(sys, "argv", [""])
    return pytest.importorskip("options_script")


def replay(script, updates, option):
    """Return the replicas after each step, if the ranks train on the batches and rates that they noted."""
    rule = impose_sync(option, RoundOptions())[0]
    layers = [script.make_layer() for _ in updates[0]]
    optimizers = list(map(script.make_optimizer, layers))
    exchange = Stacked(len(layers))

    def read():
        return torch.cat([layer.weight.detach() for layer in layers])

    def write(x):
        for layer, row in zip(layers, x, strict=True):
            layer.weight.data = row[None].clone()

    state, replicas = rule.init(read(), exchange, [layers[0].weight.shape]), []
    for ranks in updates:
        x, state = rule.before_step(state, read())
        write(x)
        losses = [script.compute_loss(each, ranks[n]["numbers"]) for n, each in enumerate(layers)]
        gradients = torch.autograd.grad(sum(losses), [layer.weight for layer in layers])
        signals = Signals(
            lr=ranks[0]["rate"], losses=torch.tensor([each.item() for each in losses])
        )
        gradients, state = rule.reduce_gradients(state, torch.cat(gradients), exchange, signals)
        for layer, optimizer, gradient in zip(layers, optimizers, gradients, strict=True):
            layer.weight.grad, optimizer.param_groups[0]["lr"] = gradient[None], signals.lr
            optimizer.step()
        last = without_outer_step(rule) if ranks is updates[-1] else rule
        outcome = last.after_step(state, read(), exchange, signals)
        state = outcome.state
        write(outcome.x)
        replicas.append(read())
    return replicas


def read_weights(rows):
    return torch.tensor([row["weight"] for row in sorted(rows, key=lambda row: row["RANK"])])


@pytest.mark.parametrize(
    ("framework", "option"),
    [
        ("transformers", "diloco:sync_every=4,outer_lr=0.9,outer_momentum=0"),
        ("lightning", DILOCO),
        ("lightning", "local_sgd:sync_every=4"),
        ("transformers", "local_sgd:sync_every=3,warmup_steps=4"),
        ("transformers", "easgd:sync_every=2"),
        ("lightning", "eamsgd:sync_every=2"),
        ("transformers", "slowmo:sync_every=1,slow_momentum=0.3"),
        ("lightning", "powersgd"),
    ],
)
@pytest.mark.release_check
def test_a_rule_has_its_own_result_and_evaluates_the_mean(run, tmp_path, script, framework, option):
    job = OptionsJob(run, tmp_path, framework)
    job.launch(options=["--sync", option])
    replicas = replay(script, job.list_updates(), option)
    for step in (6, 12, 18):
        seen = read_weights(row for row in job.read(".evaluations") if row["step"] == step)
        torch.testing.assert_close(seen, replicas[step - 1].mean(0).expand_as(seen))
    torch.testing.assert_close(read_weights(job.read(".ends")), seen[:2])
    job.assert_trains_each_sample_once_per_epoch()


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.ci_cases("transformers")
def test_leader_sgd_keeps_each_replica_through_a_stop_and_evaluates_the_leader(
    run, tmp_path, script, framework
):
    job = OptionsJob(run, tmp_path, framework)
    # The ranks learn of a stop during the next step. This one then comes with a round.
    job.launch("stop 0 pass 6", options=["--sync", LEADER], exit_code=75)
    assert list_resumed_steps(job.launch()) == [8]
    replicas = replay(script, job.list_updates(), LEADER)
    assert not torch.allclose(*replicas[7])
    for step in (6, 12, 18):
        seen = read_weights(row for row in job.read(".evaluations") if row["step"] == step)
        assert any(torch.allclose(seen, row, atol=1e-6) for row in replicas[step - 1])
    torch.testing.assert_close(read_weights(job.read(".ends")), seen[:2])
    assert not list(job.directory.glob("run/checkpoints/.replicas*"))


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.ci_cases("lightning")
def test_a_survivor_keeps_its_replica_and_a_resize_ends_the_round(run, tmp_path, script, framework):
    job = OptionsJob(run, tmp_path, framework)
    option = "diloco:sync_every=3,outer_lr=1,outer_momentum=0"
    output = job.launch("kill 0 pass 4", "resize=1 0 pass 8", options=["--sync", option])
    assert list_resumed_steps(output)[0] == 3
    # Rank 1 may have taken a step more before it noticed. Its momentum stays too.
    rows = [row for row in job.read(".updates") if row["RANK"] == 1]
    first = [row for row in rows if not row["TORCHELASTIC_RESTART_COUNT"]]
    again = rows[len(first)]
    assert first[-1]["step"] >= 3 and again["step"] == 3
    layer = script.make_layer()
    layer.weight.data = torch.tensor([first[-1]["weight"]])
    (gradient,) = torch.autograd.grad(script.compute_loss(layer, again["numbers"]), layer.weight)
    momentum = (layer.weight - torch.tensor([again["weight"]])) / again["rate"] - gradient
    moved = torch.tensor([first[-2]["weight"]]) - layer.weight
    if first[-1]["step"] > 3:  # Otherwise a round is between the two.
        torch.testing.assert_close(momentum, 0.5 * moved / first[-1]["rate"], atol=1e-4, rtol=0)
    updates = job.list_updates()
    last_pair = max(step for step, ranks in enumerate(updates) if len(ranks) == 2)
    mean, alone = read_weights(updates[last_pair].values()).mean(0), updates[last_pair + 1][0]
    assert (mean - torch.tensor(alone["weight"])).abs().max() < 0.1
    job.assert_trains_each_sample_once_per_epoch()


@pytest.mark.release_check
def test_survivors_on_separate_disks_agree_although_one_was_a_step_ahead(run, tmp_path):
    job = OptionsJob(run, tmp_path, "lightning")
    port = reserve_port()
    # Rank 1 waits in its step, while rank 0 goes on toward the next round.
    (other := tmp_path / "other").mkdir()
    (other / ".plan").write_text("sleep 1 pass 4\nkill 2 pass 4")
    joining = ["run", "--join", f"127.0.0.1:{port}", "--workers", "2", "--run-dir", "run"]
    command = [sys.executable, "-m", "shoal", *joining, job.script, *job.arguments]
    options = ["--sync", "local_sgd:sync_every=3", "--port", str(port), "--gather-machines", "2"]
    with (
        mock.patch.dict(os.environ, SHOAL_TOKEN="0123456789abcdef"),
        subprocess.Popen(command, cwd=other) as joiner,
    ):
        try:
            job.launch(workers="1", options=options)
            assert joiner.wait(60) == 0
        finally:
            joiner.kill()
    assert (other / ".done kill 2 pass 4").exists()
    ends = [
        json.loads(line)
        for each in (job.directory, other)
        for line in (each / ".ends").read_text().splitlines()
    ]
    assert len(ends) == 3 and all(row["weight"] == ends[0]["weight"] for row in ends)


@pytest.mark.release_check
def test_background_rounds_need_a_port(run, tmp_path):
    job = OptionsJob(run, tmp_path, "transformers")
    output = job.launch(options=["--sync", "leader:trigger=background"], exit_code=2)
    assert "needs a ported script" in output
