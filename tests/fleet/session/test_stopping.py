"""``fleet.stop()`` and ``break`` keep the model, and a resume continues the run."""

import json

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

import shoal
from tests.fleet.small_fleet import OPTIMIZERS, accuracy, classes, classifier, same_bits, train
from tests.nightly import keep_in_ci
from tests.support.threads import ThreadScript, run_workers
from tests.warm_start import run_shoal

RULES = [shoal.sync.AllReduce(), shoal.sync.Leader(sync_every=3, pull=0.1), shoal.sync.PowerSGD()]


def run(world=None, *, how="stop", at_step=None, at_epoch=None, **options):
    model = classifier()
    optimizer = OPTIMIZERS["heavy_ball"](model.parameters())
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        for epoch in fleet.epochs(3):
            for x, y in fleet.batches(classes(), local_batch=8):
                fleet.backward(F.cross_entropy(model(x), y))
                if fleet.step() and fleet.step_count == at_step:
                    if how == "raise":
                        raise KeyError
                    if "stop" in how:
                        fleet.stop()
                    if "break" in how:
                        break
            if how == "break" and fleet.step_count == at_step:
                break
            fleet.evaluate(classes(28), accuracy)
            if epoch == at_epoch:
                if "stop" in how:
                    fleet.stop()
                if "break" in how:
                    break
        return model, fleet.step_count, fleet.evaluate(classes(28), accuracy)


@pytest.mark.parametrize("sync", RULES)
@pytest.mark.parametrize("how", ["stop", "break", "stop and break"])
@pytest.mark.parametrize("where", [{"at_step": 5}, {"at_step": 26}, {"at_epoch": 1}])
@pytest.mark.slow
@pytest.mark.ci_covers(2)
@pytest.mark.ci_cases(
    "where0-stop-sync0", "where1-stop and break-sync0", "where2-stop-sync1", "where2-break-sync0"
)
def test_the_model_is_kept_and_the_run_resumes(tmp_path, sync, how, where):
    model, steps, _ = run(how=how, sync=sync, run_dir=tmp_path, **where)
    assert steps == where.get("at_step", 26)
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(model.state_dict()))
    assert (tmp_path / "checkpoints" / f"step-{steps:012d}").is_dir()
    assert same_bits(run(sync=sync, run_dir=tmp_path, resume=True)[0], run(sync=sync)[0])


@pytest.mark.parametrize("callers", [{0}, {0, 1, 2}])
@pytest.mark.parametrize("how", ["stop", "stop and break"])
@pytest.mark.parametrize("where", [{"at_step": 2}, {"at_step": 4}, {"at_step": 5}, {"at_epoch": 0}])
@pytest.mark.fast_cases(2)
@pytest.mark.ci_covers(2)
def test_all_workers_stop_at_one_step(callers, how, where):
    results = run_workers(3, lambda w: run(w, how=how, **(where if w.number in callers else {})))
    for model, steps, scores in results:
        assert steps == where.get("at_step", 5)
        assert same_bits(model, results[0][0]) and scores == results[0][2]


@pytest.mark.parametrize("failing", [{0}, {1}, {0, 1, 2}])
@pytest.mark.fast_cases(1)
def test_a_stop_survives_a_failure_of_its_collective(failing):
    script = ThreadScript(failures={2: failing})
    results = run_workers(3, lambda w: run(w, at_step=2 if w.number == 1 else None), script)
    assert [steps for _, steps, _ in results] == [2, 2, 2]


@pytest.mark.parametrize("at_step", [3, 12])  # step 12 ends an epoch and skips its evaluation
def test_the_model_is_kept_when_all_workers_break(tmp_path, at_step):
    def worker(world):
        run_dir = tmp_path / str(world.number)
        return run(world, how="break", at_step=at_step, run_dir=run_dir, batch_policy="constant:18")

    model = run_workers(2, worker)[0][0]
    torch.testing.assert_close(
        load_file(tmp_path / "0/model.safetensors"), dict(model.state_dict())
    )
    assert not (tmp_path / "1/model.safetensors").exists()


def test_an_exception_does_not_finish_the_run(tmp_path):
    with pytest.raises(KeyError):
        run(how="raise", at_step=5, run_dir=tmp_path)
    assert not (tmp_path / "model.safetensors").exists()
    assert "finish" not in (tmp_path / "events.jsonl").read_text()


@pytest.mark.parametrize(("epochs", "warns"), [(1, False), (2, True)])
def test_break_warns_when_it_skips_epochs(caplog, epochs, warns):
    train(until=3, epochs=epochs)
    assert ("skips its remaining epochs" in caplog.text) == warns


SCRIPT = """
import json, os, sys, torch, shoal
from shoal.sync import *

torch.manual_seed(0)
model, data, name = torch.nn.Linear(4, 2), torch.randn(33, 4), os.environ["SHOAL_WORKER"]
ema = torch.optim.swa_utils.AveragedModel(model)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.001), {options})
fleet.register("ema", ema)
metric = lambda model, x: {{"loss": (model(x).square().sum(), len(x))}}
first, own_steps, done = fleet.workers and fleet.step_count, 0, False
for epoch in fleet.epochs(100_000):
    for x in fleet.batches(data, local_batch=4):
        fleet.backward(model(x).square().mean())
        if fleet.step():
            ema.update_parameters(model)
            own_steps += 1
            if fleet.step_count % 3 == 0:
                assert fleet.evaluate(data, metric)["loss"] >= 0
            if sys.argv[1] == "stop" and name == "{last}" and own_steps == 7:
                fleet.stop()
            if done := sys.argv[1] == "break" and own_steps == 6:
                break
    if done:
        break
loss = fleet.evaluate(data, metric, which={which!r})["loss"] if fleet.stopped else None
with open(f"{{sys.argv[1]}}-{{name}}.json", "w") as file:
    json.dump(dict(first=first, steps=fleet.step_count, updates=int(ema.n_averaged), loss=loss), file)
"""
MODES = {
    "all-reduce": "",
    "periodic": "sync=Leader(sync_every=2)",
    "gradient-reducing": "sync=PowerSGD()",
    "total-count": "sync=LocalSGD(sync_every=2), trigger='total-count'",
    "background": "sync=Leader(sync_every=2), trigger='background'",
    "parameter-server": "sync=EASGD(sync_every=2), trigger='background'",
    "groups": "sync=Leader(sync_every=2)",
}


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize("mode", keep_in_ci(MODES, 2))
@pytest.mark.release_check
def test_a_joiner_stops_the_run_and_the_resumed_run_ends_by_break(tmp_path, mode):
    groups = 2 if mode == "groups" else 1
    which = "leader" if mode == "groups" else None
    script = SCRIPT.format(options=MODES[mode], last=f"w{groups}", which=which)
    (tmp_path / "train.py").write_text(script)
    (tmp_path / "join.toml").write_text("[[event]]\nat_step = 1\njoin = 1\n")

    def launch(how, *flags):
        options = ["--no-report", "--run-dir", "run", *flags, "--groups", groups]
        done = run_shoal("run", *options, "train.py", how, cwd=tmp_path, timeout=140)
        assert done.returncode == 0, (done.stdout + done.stderr)[-3000:]
        results = [json.loads(path.read_text()) for path in sorted(tmp_path.glob(f"{how}-*.json"))]
        newest = max(int(path.name[5:]) for path in tmp_path.glob("run/checkpoints/**/step-*"))
        assert newest == max(result["steps"] for result in results)
        return results, load_file(tmp_path / "run/model.safetensors")

    stopped, weights = launch("stop", "--workers", str(groups), "--script", "join.toml")
    assert len(stopped) == groups + 1
    assert len({result["steps"] for result in stopped}) <= groups
    if "trigger" not in MODES[mode]:  # otherwise workers take unequal numbers of steps
        assert all(result["updates"] == result["steps"] for result in stopped)
    torch.manual_seed(0)
    model, data = torch.nn.Linear(4, 2), torch.randn(33, 4)
    model.load_state_dict(weights)
    assert model(data).square().sum().item() / 33 == pytest.approx(stopped[0]["loss"], rel=1e-4)

    (tmp_path / "run/model.safetensors").unlink()
    resumed, _ = launch("break", "--workers", "2", "--resume")
    assert len(resumed) == 2
    assert {result["first"] for result in resumed} == {result["steps"] for result in stopped}
