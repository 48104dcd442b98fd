"""`fleet.log` with the real trackers, offline and on local files."""

import json
import os
import shutil
import sqlite3
import struct
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import torch

import shoal
from shoal.errors import UsageError
from tests.support.threads import ThreadScript, run_workers


def train(world=None, *, epochs=1, attempt=1, **options):
    """Train four steps per epoch, and leave the fleet open."""
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    fleet = shoal.init(model, optimizer, world=world, batch_policy="constant:4", **options)
    for _ in fleet.epochs(epochs):
        for x in fleet.batches(torch.ones(16, 2), local_batch=2):
            fleet.backward(model(x).mean())
            if fleet.step():
                fleet.log({"train": {"attempt": torch.tensor(float(attempt), requires_grad=True)}})
    return fleet


def read_tensorboard():
    from tensorboard.backend.event_processing.event_multiplexer import EventMultiplexer

    events = EventMultiplexer().AddRunsFromDirectory("run").Reload()
    (run,) = events.Runs()
    return [(event.step, event.value) for event in events.Scalars(run, "train/attempt")]


def read_mlflow():
    import mlflow

    client = mlflow.MlflowClient(f"sqlite:///{Path('run/mlflow.db').resolve()}")
    (run,) = client.search_runs([client.get_experiment_by_name("shoal").experiment_id])
    return [(m.step, m.value) for m in client.get_metric_history(run.info.run_id, "train/attempt")]


def read_wandb():
    from wandb.proto.wandb_internal_pb2 import Record

    rows, paths = [], list(Path("run/wandb").glob("offline-run-*/*.wandb"))
    assert len({path.name for path in paths}) == 1, "all parts have one run id"
    for path in paths:
        data = path.read_bytes()[7:]  # a LevelDB log that fits in one block
        while data:
            _, size, _ = struct.unpack_from("<IHB", data)
            record, data = Record.FromString(data[7 : 7 + size]), data[7 + size :]
            row = {i.key or i.nested_key[0]: json.loads(i.value_json) for i in record.history.item}
            rows += [(row["global_step"], row["train/attempt"])] if row else []
    return rows


def kill_and_resume():
    import wandb

    # W&B's system monitor probes the machine and its cloud provider.
    wandb.setup(
        wandb.Settings(
            mode="offline", x_disable_stats=True, x_disable_meta=True, x_disable_machine_info=True
        )
    )
    options = {"run_dir": "run", "resume": True, "log_with": ["tensorboard", "mlflow", "wandb"]}

    def worker(world):
        os.environ.update(SHOAL_WORKER=f"w{world.number}", RANK=str(1 - world.number))
        try:
            train(world, **options).close()
        finally:
            if world.number == 0:  # two threads cannot hold one W&B run, as two processes can
                for run in list(wandb.setup()._active_runs):
                    run.finish()

    killed, _ = run_workers(2, worker, ThreadScript(kills={0: 2}), timeout_seconds=200)
    assert killed.how == "killed"
    os.environ.update(SHOAL_WORKER="w2")
    train(epochs=2, attempt=2, **options).close()
    shutil.rmtree(max(Path("run/checkpoints").glob("step-*")))
    train(epochs=2, attempt=3, **options).close()
    logged = {"tensorboard": read_tensorboard(), "mlflow": read_mlflow(), "wandb": read_wandb()}
    Path("logged.json").write_text(json.dumps(logged))
    train(epochs=3, **options)  # closed at exit


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_one_run_continues_through_a_kill_of_the_primary_and_resumes(tmp_path):
    env = {k: v for k, v in os.environ.items() if not k.startswith(("MLFLOW_", "WANDB_"))}
    env |= {"MLFLOW_DISABLE_TELEMETRY": "true", "WANDB_ERROR_REPORTING": "false"}
    env |= {"WANDB_MODE": "offline", "HOME": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, __file__], cwd=tmp_path, env=env, capture_output=True, text=True
    )
    assert done.returncode == 0 and "Cannot" not in done.stderr, done.stderr
    logged = json.loads((tmp_path / "logged.json").read_text())
    kept = [[step, 1 if step <= 4 else 3] for step in range(1, 9)]
    rolled_back = [[step, 2] for step in range(5, 9)]
    assert logged["tensorboard"] == kept
    assert sorted(logged["mlflow"]) == sorted(logged["wandb"]) == sorted(kept + rolled_back)


@pytest.mark.release_check
def test_mlflow_gets_names_that_it_would_reject(tmp_path):
    env = {k: v for k, v in os.environ.items() if not k.startswith("MLFLOW_")}
    script = (
        "from tests.fleet.evaluation.test_trackers import train\n"
        "with train(run_dir='run', log_with='mlflow') as fleet: fleet.log({'acc@1': 0.5})"
    )
    env |= {"MLFLOW_DISABLE_TELEMETRY": "true", "PYTHONPATH": str(Path(__file__).parents[3])}
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=env, check=True)
    with closing(sqlite3.connect(tmp_path / "run/mlflow.db")) as database:
        rows = database.execute("select value from metrics where key = 'acc_1'").fetchall()
    assert rows == [(0.5,)]


@pytest.mark.slow
def test_a_later_fleet_has_its_own_tensorboard_run(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.fleet.sequence.sequence.number", 1)
    train(run_dir=tmp_path, log_with="tensorboard").close()
    assert [path.name for path in (tmp_path / "tensorboard").iterdir()] == ["fleet-1"]


@pytest.mark.slow
def test_a_failing_tracker_warns_once_and_the_values_are_kept(tmp_path, caplog):
    (tmp_path / "tensorboard").touch()
    with train(run_dir=tmp_path, log_with="tensorboard") as fleet:
        fleet.log({"loss": float("nan")})
    assert caplog.text.count("Cannot log to tensorboard") == 1
    rows = [json.loads(line) for line in (tmp_path / "logged/w0.jsonl").read_text().splitlines()]
    assert [row["step"] for row in rows] == [1, 2, 3, 4, 4]
    assert rows[0]["values"] == {"train/attempt": 1}


@pytest.mark.parametrize("name", ["tensorboard", "mlflow", "wandb"])
def test_a_missing_library_names_its_extra(tmp_path, monkeypatch, name):
    monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(UsageError, match=rf"pip install 'shoal\[{name}\]'"):
        train(run_dir=tmp_path, log_with=name)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("log_with", ["comet", True, [["wandb"]]])
def test_an_unknown_tracker_is_rejected(log_with):
    with pytest.raises(UsageError, match="Choose from tensorboard, mlflow, wandb"):
        train(log_with=log_with)


@pytest.mark.parametrize("values", [1.0, {"a": "text"}, {"a": None}, {"a": torch.ones(2)}])
def test_only_named_numbers_can_be_logged(values):
    with train() as fleet, pytest.raises(UsageError, match=r"takes a dict|not a single number"):
        fleet.log(values)


if __name__ == "__main__":
    kill_and_resume()
