"""Sync rules with a single worker: equivalences, resuming, output models and usage errors."""

from __future__ import annotations

import functools
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import shoal
from shoal.distributed.virtual import VirtualWorld
from shoal.errors import DivergedError, UsageError
from shoal.fleet.sync.rounds.driver import LeaderSnapshot
from shoal.sync import (
    EAMSGD,
    EASGD,
    RULES,
    AllReduce,
    DiLoCo,
    Downpour,
    Leader,
    LocalSGD,
    Lookahead,
    SyncRule,
)
from tests.state_hash import state_hash

SAMPLES, LOCAL_BATCH = 60, 4
PLAIN = [rule for rule in RULES.values() if rule.is_plain_alone and rule.name != "allreduce"]


def data() -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(SAMPLES, 6, generator=generator)
    return x, (x @ torch.randn(6, 3, generator=generator)).argmax(1)


def task() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(5)
    model = nn.Sequential(
        nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.2), nn.Linear(8, 3)
    )
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=1e-3)


def short(rule: Any) -> SyncRule[Any]:
    """The rule with a period that the test reaches."""
    names = {field for field in ("sync_every", "global_sync_every") if hasattr(rule, field)}
    return rule(**dict.fromkeys(names, 4))


def train(
    epochs: int, *, sync: SyncRule[Any] | None, stop_at: int | None = None, **settings: Any
) -> tuple[shoal.Fleet, nn.Module, torch.optim.Optimizer]:
    model, optimizer = task()
    fleet = shoal.init(model, optimizer, sync=sync, **settings)
    for _ in fleet.epochs(epochs):
        for x, y in fleet.batches(data(), local_batch=LOCAL_BATCH):
            fleet.backward(nn.functional.cross_entropy(model(x), y))
            fleet.clip_grad_norm_(2.0)
            fleet.step()
            if fleet.step_count == stop_at:
                fleet.checkpoint()
                break
        if fleet.step_count == stop_at:
            break
    return fleet, model, optimizer


def everything(model: nn.Module, optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    momentum = [optimizer.state[p]["momentum_buffer"] for p in model.parameters()]
    return [*model.state_dict().values(), *momentum]


@functools.cache
def train_undisturbed(
    sync: SyncRule[Any] | None, epochs: int
) -> tuple[shoal.Fleet, list[torch.Tensor]]:
    fleet, model, optimizer = train(epochs, sync=sync)
    state = [tensor.clone() for tensor in everything(model, optimizer)]
    fleet.close()
    return fleet, state


def same(one: list[torch.Tensor], other: list[torch.Tensor]) -> bool:
    return len(one) == len(other) and all(map(torch.equal, one, other))


@pytest.mark.parametrize("rule", PLAIN, ids=lambda rule: rule.name)
@pytest.mark.fast_cases(1)
def test_single_worker_equals_plain_sgd(rule: Any) -> None:
    plain, expected = train_undisturbed(None, epochs=2)
    assert plain.samples_seen == 2 * SAMPLES
    fleet, model, optimizer = train(2, sync=short(rule))
    assert same(everything(model, optimizer), expected)
    assert (fleet.step_count, fleet.samples_seen) == (plain.step_count, plain.samples_seen)
    fleet.close()


def test_outer_optimizer_rules_differ_from_plain_sgd() -> None:
    _, model, optimizer = train(1, sync=None)
    expected = everything(model, optimizer)
    for rule in (Lookahead(sync_every=4), Lookahead(sync_every=4, step_size=1.0)):
        fleet, model, optimizer = train(1, sync=rule)
        assert same(everything(model, optimizer), expected) == (rule.step_size == 1.0)
        fleet.close()


@pytest.mark.parametrize("trigger", ["fixed", "total-count"])
def test_degenerate_rule_is_logged(
    trigger: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    fleet, _, _ = train(
        1,
        sync=Leader(sync_every=5, global_sync_every=5, pull=0.1),
        trigger=trigger,
        run_dir=tmp_path,
    )
    fleet.close()
    rows = events(tmp_path)
    (said,) = [row for row in rows if row["kind"] == "alone"]
    assert said["rule"] == "leader" and said["comes_to"] == Leader.alone
    printed = caplog.text
    assert f"Leader with one worker is {Leader.alone}\n" in printed
    (pull,) = [row for row in rows if row["kind"] == "pull"]
    assert pull["penalty_weight"] == pull["fraction"] / pull["lr"]
    assert f"pull fraction 0.1 = penalty weight {pull['penalty_weight']:g}" in printed
    (account,) = [row for row in rows if row["kind"] == "account"][-1:]
    assert account["drawn"] == account["used"] == SAMPLES and account["discarded"] == 0


def events(directory: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (directory / "events.jsonl").read_text().splitlines()]


def test_output_statistics_are_recomputed_on_the_probe_set(tmp_path: Path) -> None:
    rule = Leader(sync_every=5, global_sync_every=5, statistics_policy="recompute", pull=0.1)
    with pytest.raises(UsageError, match="needs a probe set"):
        train(1, sync=rule)
    model, optimizer = task()
    fleet = shoal.init(model, optimizer, sync=rule)

    def loss_sum(model: nn.Module, batch: Any) -> tuple[torch.Tensor, int]:
        return nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="sum"), len(
            batch[1]
        )

    fleet.probe(data(), loss_sum, local_batch=SAMPLES)
    for _ in fleet.epochs(1):
        for x, y in fleet.batches(data(), local_batch=LOCAL_BATCH):
            fleet.backward(nn.functional.cross_entropy(model(x), y))
            fleet.step()
    fleet.save(tmp_path / "leader.safetensors")
    fleet.close()
    saved = load_file(tmp_path / "leader.safetensors")
    first, norm = model[0], model[1]
    assert torch.equal(saved["0.weight"], first.weight)
    hidden = first(data()[0]).detach()
    torch.testing.assert_close(saved["1.running_mean"], hidden.mean(0))
    torch.testing.assert_close(saved["1.running_var"], hidden.var(0))
    torch.testing.assert_close(norm.running_mean, hidden.mean(0))
    fleet.save(tmp_path / "own", which="own")
    assert not torch.allclose(load_file(tmp_path / "own")["1.running_mean"], hidden.mean(0))


@pytest.mark.parametrize(
    "rule",
    [
        Leader(sync_every=4, global_sync_every=4, pull=0.1),
        Lookahead(sync_every=4),
        short(RULES["diloco"]),
    ],
    ids=lambda rule: rule.name,
)
@pytest.mark.parametrize("stop_at", [15, 18])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases("18-lookahead", "18-diloco")
def test_resume_is_exact_at_epoch_end_and_mid_period(
    rule: SyncRule[Any], stop_at: int, tmp_path: Path
) -> None:
    whole, expected = train_undisturbed(rule, epochs=3)
    train(3, sync=rule, run_dir=tmp_path, stop_at=stop_at)[0].close()
    fleet, model, optimizer = train(3, sync=rule, run_dir=tmp_path, resume=True)
    assert (fleet.step_count, fleet.samples_seen) == (whole.step_count, whole.samples_seen)
    assert same(everything(model, optimizer), expected)
    fleet.close()


def test_a_state_of_another_rule_is_refused(tmp_path: Path) -> None:
    train(1, sync=short(Leader), run_dir=tmp_path, stop_at=8)[0].close()
    with pytest.raises(UsageError, match="sync rule local_sgd, but the fleet has leader"):
        train(1, sync=LocalSGD(sync_every=4), run_dir=tmp_path, resume=True)


def test_a_state_with_other_shards_is_refused(tmp_path: Path) -> None:
    rule = Leader(sync_every=4, global_sync_every=4, score="own", pull=0.1)
    for before, after in (("shared", "fixed"), ("fixed", "shared")):
        place = tmp_path / before
        train(1, sync=rule, run_dir=place, stop_at=8, shards=before)[0].close()
        with pytest.raises(UsageError, match=f"Pass shards='{before}'"):
            train(1, sync=rule, run_dir=place, resume=True, shards=after)


@pytest.mark.parametrize("rule", [Leader, LocalSGD])
@pytest.mark.fast_cases(1)
def test_an_evaluation_that_was_cut_off_is_made_after_the_resume(tmp_path: Path, rule: Any) -> None:
    """No loss is known yet, but the weights are finite."""

    def loss(model: nn.Module, batch: Any) -> dict[str, tuple[float, int]]:
        return {"loss": (float(nn.functional.cross_entropy(model(batch[0]), batch[1])), 1)}

    found = []
    for resume in (False, True, True):
        model, optimizer = task()
        fleet = shoal.init(model, optimizer, sync=short(rule), run_dir=tmp_path, resume=resume)
        for _ in fleet.epochs(1):
            for x, y in fleet.batches(data(), local_batch=LOCAL_BATCH):
                fleet.backward(nn.functional.cross_entropy(model(x), y))
                fleet.step()
            fleet.checkpoint()
            if not resume:
                break
            found.append(fleet.evaluate(data(), loss)["loss"])
        fleet.close()
    assert len(found) == 1 and fleet.samples_seen == SAMPLES


def test_evaluating_and_saving_leave_the_training_state_alone(tmp_path: Path) -> None:
    model, optimizer = task()
    fleet = shoal.init(model, optimizer, sync=Leader(sync_every=4, global_sync_every=4, pull=0.1))

    def loss(model: nn.Module, batch: Any) -> dict[str, tuple[float, int]]:
        assert not model.training
        return {"loss": (nn.functional.cross_entropy(model(batch[0]), batch[1]).item(), 1)}

    scores: set[float] = set()
    for _ in fleet.epochs(1):
        for x, y in fleet.batches(data(), local_batch=LOCAL_BATCH):
            fleet.backward(nn.functional.cross_entropy(model(x), y))
            fleet.step()
        for which in ("leader", "mean", "near", "own", None):
            before = state_hash(trained(fleet))
            scores.add(fleet.evaluate(data(), loss, which=which)["loss"])
            assert state_hash(trained(fleet)) == before
    assert len(scores) == 1, "with one worker all of them are its own"
    fleet.save(tmp_path / "model.safetensors")
    written = load_file(tmp_path / "model.safetensors")
    assert all(torch.equal(written[name], value) for name, value in model.state_dict().items())
    fleet.close()


@pytest.mark.parametrize("before_its_step", [False, True])
def test_early_stop_saves_the_current_model_not_the_last_evaluated(
    before_its_step: bool, tmp_path: Path
) -> None:
    model, optimizer = task()
    fleet = shoal.init(model, optimizer, sync=Leader(sync_every=4, global_sync_every=4, pull=0.1))
    for epoch in fleet.epochs(3):
        for x, y in fleet.batches(data(), local_batch=LOCAL_BATCH):
            if before_its_step and fleet.step_count == 22:
                break
            fleet.backward(nn.functional.cross_entropy(model(x), y))
            fleet.step()
            if fleet.step_count == 22:
                break
        if epoch == 1:
            break
        fleet.evaluate(data(), lambda model, batch: {"one": (1.0, 1)})
    fleet.save(tmp_path / "model.safetensors")
    written = load_file(tmp_path / "model.safetensors")
    assert all(torch.equal(written[name], value) for name, value in model.state_dict().items())
    fleet.close()


class Keeping(nn.Module):
    """Caches a non-leaf tensor, as spectral norm does."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.utils.spectral_norm(nn.Linear(6, 8))
        self.head = nn.Linear(8, 3)
        self.maps: dict[str, list[torch.Tensor]] = {}

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.body(x)
        self.maps = {"body": [hidden]}
        return self.head(hidden)


@pytest.mark.parametrize("rule", [Leader(sync_every=4, pull=0.1), LocalSGD(sync_every=4)], ids=repr)
def test_model_with_cached_activations_can_be_output(rule: SyncRule[Any]) -> None:
    torch.manual_seed(0)
    model = Keeping()
    fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), sync=rule)

    def loss_sum(model: nn.Module, batch: Any) -> dict[str, tuple[torch.Tensor, int]]:
        loss = nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="sum")
        return {"loss": (loss, len(batch[1]))}

    for _ in fleet.epochs(1):
        for x, y in fleet.batches(data(), local_batch=LOCAL_BATCH):
            fleet.backward(nn.functional.cross_entropy(model(x), y))
            fleet.step()
        score = fleet.evaluate(data(), loss_sum)["loss"]
        assert model.maps["body"][0].requires_grad, "the model in training has what it had"
        own = nn.functional.cross_entropy(model.eval()(data()[0]), data()[1]).item()
        assert score == pytest.approx(own)
    fleet.close()


def test_snapshot_does_not_alias_the_receive_buffer() -> None:
    fleet, _, _ = train(1, sync=Leader(sync_every=4, global_sync_every=4, pull=0.1))
    assert fleet._rounds is not None
    row = torch.ones_like(fleet._rounds.flat.flat)
    fleet._rounds.leader.snapshot = LeaderSnapshot(worker=1, is_own=False, row=row)
    tree: Any = fleet._worker_state.snapshot()
    row.zero_()
    assert set(tree["model"]["0.weight"].flatten().tolist()) == {1.0}
    fleet.close()


def trained(fleet: shoal.Fleet) -> Any:
    """Return the training state, without sync and evaluation counters."""
    tree: Any = fleet._worker_state.snapshot()
    return {name: tree[name] for name in ("model", "optimizer", "rule")} | {
        "sync": tree["extra"]["shoal.sync"]["rounds"]
    }


BAD: dict[str, tuple[dict[str, Any], str]] = {
    "trigger": ({"trigger": "late"}, "trigger must.*'late'"),
    "wire": ({"wire": "int8"}, "wire must.*'int8'"),
    "lost": ({"lost": "never"}, "lost must.*'never'"),
    "shards": ({"shards": "own"}, "shards must.*'own'"),
    "shards in the background": (
        {"shards": "fixed", "trigger": "background"},
        "shards='fixed'.*trigger='background'.*trigger='fixed'",
    ),
    "shards under all-reduce": (
        {"shards": "fixed", "sync": AllReduce()},
        r"shards='fixed'.*AllReduce\(\).*Leader",
    ),
    "deterministic": (
        {"deterministic": True},
        "deterministic.*AllReduce",
    ),
    "batch_norm": ({"batch_norm": "sync"}, "batch_norm=.sync.*worker"),
    "sync": ({"sync": "leader"}, "sync.*'leader'"),
    "sync class": ({"sync": Leader}, "must be a rule"),
    "world": ({"world": VirtualWorld(2)}, "Leader.*share one replica.*shoal simulate"),
}


@pytest.mark.parametrize("name", list(BAD))
def test_invalid_settings(name: str) -> None:
    settings, text = BAD[name]
    model, optimizer = task()
    with pytest.raises(UsageError, match=text) as raised:
        shoal.init(model, optimizer, **{"sync": Leader(sync_every=64, pull=0.1), **settings})
    assert "\n" not in str(raised.value) and raised.value.exit_code == 2


@pytest.mark.parametrize("pull", [-0.1, 1.5, float("nan")])
def test_a_pull_outside_its_range(pull: float) -> None:
    with pytest.raises(UsageError, match=r"expects pull.*\[0, 1\]"):
        Leader(pull=pull, sync_every=64)


def test_global_period_must_be_a_multiple_of_the_local_one() -> None:
    with pytest.raises(UsageError, match=r"multiple of sync_every.*got 12"):
        Leader(sync_every=8, global_sync_every=12, pull=0.1)


def test_group_count_is_capped_at_the_worker_count() -> None:
    _, model, optimizer = train(1, sync=None)
    expected = everything(model, optimizer)
    fleet, model, optimizer = train(
        1, sync=Leader(sync_every=4, global_sync_every=4, groups=2, pull=0.1, global_pull=0.1)
    )
    assert same(everything(model, optimizer), expected)
    fleet.close()


def loss_sum(model: nn.Module, batch: Any) -> tuple[torch.Tensor, int]:
    return nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="sum"), len(batch[0])


def test_probes() -> None:
    model, optimizer = task()
    plain = shoal.init(model, optimizer)
    with pytest.raises(UsageError, match="replicas are equal"):
        plain.probe(data(), loss_sum)
    plain.close()
    model, optimizer = task()
    fleet = shoal.init(model, optimizer, sync=Leader(score="probe", sync_every=64, pull=0.1))
    with pytest.raises(
        UsageError, match="2 of the 4 probe samples are in the test set, starting with sample 3"
    ):
        fleet.probe(data(), loss_sum, indices=[1, 2, 3, 4], test=[3, 4, 5])
    with pytest.raises(UsageError, match="probe set is empty"):
        fleet.probe(data(), loss_sum, indices=[], test=[3])
    with pytest.raises(UsageError, match=r"local_batch.*0"):
        fleet.probe(data(), loss_sum, local_batch=0)
    with pytest.raises(UsageError, match="2 test samples without indices"):
        fleet.probe(data(), loss_sum, test=[3, 4])
    fleet.close()


def test_fixed_shards_need_a_probe() -> None:
    with pytest.raises(UsageError, match=r"with shards.*call fleet.probe") as raised:
        train(1, sync=Leader(sync_every=4, global_sync_every=4, pull=0.1), shards="fixed")
    assert "\n" not in str(raised.value)
    own = Leader(sync_every=4, global_sync_every=4, score="own", pull=0.1)
    fleet, _, _ = train(1, sync=own, shards="fixed")
    assert fleet.samples_seen == SAMPLES
    fleet.close()


def test_testing_on_the_probe_is_noticed(caplog) -> None:
    def metrics(model: nn.Module, batch: Any) -> dict[str, Any]:
        return {"loss": loss_sum(model, batch)}

    model, optimizer = task()
    fleet = shoal.init(model, optimizer, sync=Leader(score="probe", sync_every=64, pull=0.1))
    x, y = data()
    fleet.probe((x, y), loss_sum)
    fleet.evaluate((x[:8], y[:8]), metrics)
    assert "probe" not in str(caplog.messages)
    fleet.evaluate((x, y), metrics)
    assert "on the probe's own data set" in caplog.text
    fleet.close()


class Counting(nn.Module):
    """Counts its forward passes in a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(6, 3)
        self.register_buffer("passes", torch.zeros((), dtype=torch.int64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.passes += 1
        return self.inner(x)


def test_scoring_leaves_the_models_buffers_alone() -> None:
    model = Counting()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    fleet = shoal.init(model, optimizer, sync=Leader(sync_every=4, score="probe", pull=0.1))
    fleet.probe(data(), loss_sum)
    for _ in fleet.epochs(1):
        for x, y in fleet.batches(data(), local_batch=LOCAL_BATCH):
            fleet.backward(nn.functional.cross_entropy(model(x), y))
            fleet.step()
    assert int(model.passes) == fleet.step_count == SAMPLES // LOCAL_BATCH
    fleet.close()


@pytest.mark.parametrize(
    "rule",
    [Leader(verify=True, sync_every=64, pull=0.1), Leader(score="probe", sync_every=64, pull=0.1)],
    ids=repr,
)
def test_a_rule_that_needs_a_probe_asks_for_it(rule: Leader) -> None:
    with pytest.raises(UsageError, match=r"call fleet.probe\(dataset, loss_fn\)"):
        train(1, sync=rule)


def test_an_unknown_model_is_not_evaluated() -> None:
    fleet, _, _ = train(1, sync=Leader(sync_every=64, pull=0.1))
    for call in (
        lambda: fleet.evaluate(data(), lambda model, batch: {}, which="best"),
        lambda: fleet.predict(data(), which="best"),
        lambda: fleet.save("never", which="best"),
    ):
        with pytest.raises(UsageError, match="which must be one of 'leader', 'mean'"):
            call()
    fleet.close()


@pytest.mark.parametrize(
    "rule",
    [
        EASGD(sync_every=4),
        EASGD(sync_every=4, synchronous=True),
        EAMSGD(sync_every=4, momentum=0.5),
        Downpour(sync_every=4),
        DiLoCo(sync_every=4, outer_lr=0.7, outer_momentum=0.9),
    ],
    ids=repr,
)
@pytest.mark.fast_cases(1)
def test_center_is_evaluated_and_saved(rule: SyncRule[Any], tmp_path: Path) -> None:
    fleet, model, _ = train(1, sync=rule)
    rounds: Any = fleet._rounds
    center = rounds.rule.center(rounds.state)
    center = rounds.server_state.value if center is None else center
    fleet.save(tmp_path / "center", which="center")
    written = load_file(tmp_path / "center")
    flat = torch.cat([written[name].flatten() for name, _ in model.named_parameters()])
    assert torch.equal(flat, center[0])
    assert torch.equal(written["1.running_mean"], model[1].running_mean)
    fleet.close()


@pytest.mark.parametrize("rule", [Leader(sync_every=64, pull=0.1), Lookahead(), None], ids=repr)
def test_center_is_rejected_for_a_rule_without_one(rule: SyncRule[Any] | None) -> None:
    model, optimizer = task()
    fleet = shoal.init(model, optimizer, sync=rule)
    with pytest.raises(UsageError, match=r"has no center variable"):
        fleet.predict(data(), which="center")
    fleet.close()


@pytest.mark.parametrize(
    "rule", [Leader(sync_every=4, global_sync_every=4, pull=0.1), LocalSGD(sync_every=4)]
)
def test_when_no_loss_is_finite_it_stops_and_keeps_the_last_good_state(
    rule: SyncRule[Any], tmp_path: Path
) -> None:
    """This holds even if no checkpoint was due."""
    model, optimizer = task()
    fleet = shoal.init(model, optimizer, sync=rule, run_dir=tmp_path)
    with pytest.raises(DivergedError, match=r"step [0-9]+.*checkpoint"):
        for _ in fleet.epochs(3):
            for x, y in fleet.batches(data(), local_batch=LOCAL_BATCH):
                factor = 1.0 if fleet.step_count < 18 else float("nan")
                fleet.backward(nn.functional.cross_entropy(model(x), y) * factor)
                fleet.step()
    fleet.close()
    model, optimizer = task()
    resumed = shoal.init(model, optimizer, sync=rule, run_dir=tmp_path, resume=True)
    for _ in resumed.epochs(3):
        assert 0 < resumed.step_count <= 24
        assert all(torch.isfinite(p).all() for p in model.parameters())
        break
    resumed.close()


@pytest.mark.slow
@pytest.mark.release_check
def test_a_users_mistake_ends_a_process_with_one_line_and_status_2(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(
        "import torch, shoal\n"
        "model = torch.nn.Linear(2, 1)\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.1)\n"
        "shoal.init(model, optimizer, sync=shoal.sync.Leader(), trigger='late')\n"
    )
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert line.startswith("shoal: trigger must be")
