"""A Hugging Face Trainer's own files, on machines that share no disk."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
import torch
from safetensors.torch import load
from transformers import EarlyStoppingCallback, TrainerCallback
from transformers.training_args import OptimizerNames

import shoal
from shoal._support import file_events, saved_files
from shoal._support.bucket import Bucket
from shoal._support.trainer_progress import trainer_link
from shoal.errors import UsageError
from shoal.frameworks.hugging_face.checkpoints import BestCheckpoint, limit_bucket
from shoal.integrations.shared import file_transfer
from shoal.integrations.transformers import elastic
from shoal.launcher.storage.bucket import mirror
from shoal.testing.threads import ThreadScript
from shoal.trainers.transformers import files as trainer_files
from tests.faults.cluster import BucketCluster, send
from tests.integrations.support import assert_close, die, survivors
from tests.launcher.bucket import trainer_script
from tests.launcher.bucket.test_mirror import create_uploader
from tests.launcher.bucket.trainer_script import BEST_STEP, build
from tests.trainers.test_files import Rank, launch
from tests.trainers.test_logs import append, watching

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*pin_memory")]


@pytest.fixture
def new_machine(memory_url, tmp_path, monkeypatch):
    """Move this process to an empty disk, as a worker of a run in a bucket."""

    watching = contextlib.ExitStack()

    def move(name):
        watching.close()
        shutil.rmtree(tmp_path)
        (run_dir := tmp_path / name / "run").mkdir(parents=True)
        monkeypatch.chdir(run_dir.parent)
        monkeypatch.setenv("SHOAL_RUN_DIR", str(run_dir))
        monkeypatch.setenv("SHOAL_BUCKET_URL", memory_url)
        if name != "all":  # There, threads stand for the workers of several machines.
            saved = saved_files.watch_saves(memory_url, run_dir, "x1")
            watching.callback(setattr, saved_files, "_current", None)
            watching.callback(file_events.remove_observer, saved.before_change)
            saved.end_setup()
        return run_dir

    with watching:
        yield move


@pytest.fixture(scope="module")
def best_weight(tmp_path_factory):
    trainer = build(tmp_path_factory.mktemp("plain"), 12)
    trainer.train()
    assert trainer.state.best_global_step == BEST_STEP
    return trainer.model.weight.detach()


def list_checkpoints(bucket, prefix):
    return sorted({Path(key).parent.name for key in bucket.list(prefix) if "/checkpoint-" in key})


def kill_the_primary_after_the_best_step(trainer, world):
    class Kill(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if world.number == 0 and state.global_step == BEST_STEP + 1:
                die(world, trainer.fleet)

    trainer.add_callback(Kill())


def test_the_best_model_outlasts_its_machine_and_reaches_a_joiner(
    new_machine, best_weight, monkeypatch
):
    monkeypatch.setattr(file_transfer, "PIECE_BYTES", 500)
    new_machine("all")
    stale = build("machine1", 12)  # An earlier run left another model under the same name.
    stale.save_model(f"machine1/checkpoint-{BEST_STEP}")
    stale.state.save_to_json(f"machine1/checkpoint-{BEST_STEP}/trainer_state.json")

    def run(world):
        trainer = build(f"machine{world.number}", 12)
        kill_the_primary_after_the_best_step(trainer, world)
        elastic(trainer, world=world, batch_policy="constant:12").train()
        return trainer.model.weight.detach()

    for weight in survivors(3, run, ThreadScript(kills={0: 999}, joins={2: 15})):
        assert_close(weight, best_weight)
    # The joiner has come too late to write its own copy, which would have the optimizer.
    (received,) = Path("machine2/.best-model").glob("checkpoint-*")
    assert not (received / "optimizer.pt").exists()


def test_a_new_primary_restores_the_whole_best_checkpoint(new_machine, caplog):
    new_machine("all")

    def run(world):
        trainer = build(f"machine{world.number}", 8, [EarlyStoppingCallback(5)])
        kill_the_primary_after_the_best_step(trainer, world)
        trainer.args.optim = OptimizerNames.ADAMW_TORCH
        elastic(trainer, world=world, batch_policy="constant:12").train()

    def read(output_dir):
        directory = Path(output_dir, f"checkpoint-{BEST_STEP}")
        state = json.loads((directory / "trainer_state.json").read_text())
        del state["best_model_checkpoint"]  # It names this machine's directory.
        # The other entries are each worker's own times.
        state["log_history"] = [(row["step"], row["eval_loss"]) for row in state["log_history"]]
        moments = torch.load(directory / "optimizer.pt")["state"]
        assert moments
        return sorted(os.listdir(directory)), state, torch.load(directory / "scheduler.pt"), moments

    survivors(2, run, ThreadScript(kills={0: 999}))
    assert read("machine0") == read("machine1")
    assert "lacks the optimizer" not in caplog.text


@pytest.mark.release_check
def test_a_restored_checkpoint_without_its_optimizer_is_named(new_machine, caplog):
    new_machine("second")
    (trainer := build("first", BEST_STEP)).train()

    def send(directory):
        ignore = shutil.ignore_patterns("optimizer.pt")
        shutil.copytree(f"first/checkpoint-{BEST_STEP}", directory, ignore=ignore)

    checkpoint = BestCheckpoint(Path(f"out/checkpoint-{BEST_STEP}"), trainer.state.best_metric)
    checkpoint.replicate(send)
    checkpoint.adopt()
    assert (checkpoint.path / "model.safetensors").exists()
    assert "lacks the optimizer" in caplog.text


@pytest.mark.parametrize("is_inside", [False, True], ids=["outside", "inside"])
@pytest.mark.ci_cases("outside")
def test_a_new_machine_finishes_with_the_best_model(
    new_machine, memory_url, best_weight, is_inside, caplog
):
    class Stop(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == 8:
                trainer.fleet.checkpoint()
                raise KeyboardInterrupt

    bucket, prefix = Bucket(memory_url), "out" if is_inside else "external-files/out"
    run_dir = new_machine("first")
    trainer = elastic(build(run_dir / "out" if is_inside else "out", 12, [Stop()]))
    with pytest.raises(KeyboardInterrupt):
        trainer.train()
    assert create_uploader(bucket, run_dir).flush(0) == ""
    assert list_checkpoints(bucket, prefix) == ["checkpoint-4", "checkpoint-8"]

    run_dir = new_machine("second")
    mirror.download_checkpoints(bucket, bucket.list(), run_dir, print)
    trainer = elastic(build(run_dir / "out" if is_inside else "out", 12), resume=True)
    trainer.train()
    trainer.save_model()
    assert create_uploader(bucket, run_dir).flush(0) == ""
    assert list_checkpoints(bucket, prefix) == ["checkpoint-12", "checkpoint-4"]
    assert_close(load(bucket.read(f"{prefix}/model.safetensors")[0])["weight"], best_weight)

    assert "neither here nor in" not in caplog.text
    run_dir = new_machine("third")
    mirror.download_checkpoints(bucket, bucket.list(), run_dir, print)
    bucket.delete(f"{prefix}/checkpoint-4/trainer_state.json")
    with pytest.raises(UsageError, match="Cannot load the best model"):
        elastic(build(run_dir / "out" if is_inside else "out", 12), resume=True).train()
    assert "checkpoint-4, is neither here nor in" in caplog.text


def test_a_saved_model_is_uploaded_and_its_neighbors_are_not(new_machine, memory_url):
    run_dir = new_machine("first")
    final = run_dir.parents[1] / "final"
    subprocess.run(["sh"], input=f"mkdir {final}; touch {final}/data".encode(), check=True)
    model = torch.nn.Linear(1, 1)
    with shoal.init(model, torch.optim.SGD(model.parameters())) as fleet:
        fleet.save("../best")
        fleet.save(".cache/best.safetensors")
    elastic(build("out", 1)).save_model(final)
    bucket = Bucket(memory_url)
    assert create_uploader(bucket, run_dir).flush(0) == ""
    names = sorted(Path(key).name for key in bucket.list("external-files"))
    assert names == ["best", "model.safetensors", "training_args.bin"]


@pytest.mark.release_check
@pytest.mark.timeout(900)
@pytest.mark.parametrize("output_dir", ["out", "$SHOAL_RUN_DIR/out"], ids=["outside", "inside"])
def test_three_machines_are_preempted_in_turn(tmp_path, s3, url, best_weight, output_dir):
    options = ("--lease-seconds=5", "--sigterm-is-notice")
    cluster = BucketCluster(tmp_path, "", *options, url=url, proxies=[s3] * 3, epochs=1)
    cluster._script = [trainer_script.__file__, str(tmp_path), output_dir]
    with cluster.herd:
        for machine in range(3):
            cluster.start_anywhere(machine)
            cluster.until_training(*range(machine + 1), steps=2 * BEST_STEP)
        for machine in range(3):
            launcher = cluster.launchers[machine]
            send([launcher.pid], signal.SIGTERM)
            assert launcher.wait(90) == 75, launcher.log
            shutil.rmtree(cluster.disk / launcher.name)
            cluster.start_anywhere(machine)
            cluster.until_training(0, 1, 2)
        assert cluster.finish(0, 1, 2) == [0, 0, 0]
    trained = [json.loads(path.read_text()) for path in tmp_path.glob("trained-*.json")]
    assert len(trained) == len(set(cluster.steps())) == 6  # one worker per machine, ever
    for steps in trained:
        assert steps == list(range(steps[0], steps[-1] + 1))
    last = cluster.summary()["steps"]
    assert set().union(*trained) == set(range(1, last + 1))
    prefix = "external-files/out" if output_dir == "out" else "out"
    checkpoints = list_checkpoints(cluster.bucket, prefix)
    assert len(checkpoints) == 2 and f"checkpoint-{BEST_STEP}" in checkpoints
    for name in ("model.safetensors", f"checkpoint-{BEST_STEP}/model.safetensors"):
        assert_close(load(cluster.bucket.read(f"{prefix}/{name}")[0])["weight"], best_weight)


@pytest.mark.parametrize(
    ("limit", "role", "steps"),
    [(None, b"other", [4, 12, 20]), (2, b"other", [4, 12]), (None, b"former", [4, 8, 12, 20])],
)
def test_partial_and_abandoned_checkpoints_leave_the_bucket(
    new_machine, memory_url, limit, role, steps
):
    run_dir, bucket = new_machine("second"), Bucket(memory_url)
    bucket.write("writers/w0", role)
    bucket.write("external-files/out/checkpoint-8/model.safetensors", b"1")
    for step in (4, 12, 20):
        bucket.write(f"external-files/out/checkpoint-{step}/trainer_state.json", b"{}")
    limit_bucket(Path("out"), limit, ["out/checkpoint-12"], 12)
    assert create_uploader(bucket, run_dir).flush(0) == ""
    assert set(list_checkpoints(bucket, "external-files")) == {f"checkpoint-{n}" for n in steps}


def test_a_restarted_trainers_new_machine_continues_from_the_mark(
    new_machine, memory_url, monkeypatch
):
    bucket, events = Bucket(memory_url), []
    monkeypatch.setattr(trainer_files, "find_run_files", lambda: Rank.local.files)
    monkeypatch.setattr(trainer_link, "record", lambda kind, **fields: events.append(fields))

    @contextlib.contextmanager
    def machine(name):
        run_dir = new_machine(name)
        yield
        assert create_uploader(bucket, run_dir).flush(0) == ""

    def first(rank):
        with watching(Rank.local.files.logs):
            rank.save_best(2)
            append("out/log.txt", "1\n2\n")
            mark = rank.mark()
            append("out/log.txt", "3\n")
            append("out/later.txt", "3\n")
            rank.mark()
        return mark

    def second(rank):
        rank.args.save_total_limit = 1
        assert rank.load_best() == "2"
        append("out/log.txt", "3\n")
        rank.state.best_model_checkpoint = None  # Only the bucket's limit removes it.
        rank.save_best(4)

    with machine("first"):
        (mark,) = launch(["out"], first)
    assert bucket.read("external-files/out/later.txt")
    with machine("second"):
        launch(["out"], second, mark)
    assert bucket.read("external-files/out/log.txt")[0] == b"1\n2\n3\n"
    assert bucket.read("external-files/out/later.txt") is None
    assert list_checkpoints(bucket, "external-files") == ["checkpoint-4"]
    assert events[-1] == {"key": "external-files/out/checkpoint-4"}
