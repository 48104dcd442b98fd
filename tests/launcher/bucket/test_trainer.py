"""A Hugging Face Trainer's own files, on machines that share no disk."""

import contextlib
import json
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
import torch
from safetensors.torch import load

import shoal
from shoal._support import file_events, saved_files
from shoal._support.bucket import Bucket
from shoal._support.trainer_progress import trainer_link
from shoal.frameworks.hugging_face.checkpoints import BestCheckpoint, limit_bucket
from shoal.trainers.transformers import files as trainer_files
from tests.faults.cluster import BucketCluster, send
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


@pytest.mark.release_check
def test_a_restored_checkpoint_without_its_optimizer_is_named(new_machine, caplog):
    new_machine("second")
    (trainer := build("first", BEST_STEP)).train()

    def send(directory):
        ignore = shutil.ignore_patterns("optimizer.pt")
        shutil.copytree(f"first/checkpoint-{BEST_STEP}", directory, ignore=ignore)

    checkpoint = BestCheckpoint(Path(f"out/checkpoint-{BEST_STEP}"), trainer.state.best_metric)
    checkpoint.create_copy(send)
    checkpoint.adopt()
    assert (checkpoint.path / "model.safetensors").exists()
    assert "lacks the optimizer" in caplog.text


def test_a_saved_model_is_uploaded_and_its_neighbors_are_not(new_machine, memory_url):
    run_dir = new_machine("first")
    final = run_dir.parents[1] / "final"
    subprocess.run(["sh"], input=f"mkdir {final}; touch {final}/data".encode(), check=True)
    model = torch.nn.Linear(1, 1)
    with shoal.init(model, torch.optim.SGD(model.parameters())) as fleet:
        fleet.save("../best")
        fleet.save(".cache/best.safetensors")
    build("out", 1).save_model(final)
    bucket = Bucket(memory_url)
    assert create_uploader(bucket, run_dir).flush(0) == ""
    names = sorted(Path(key).name for key in bucket.list("external-files"))
    assert names == ["best", "model.safetensors", "training_args.bin"]


@pytest.mark.release_check
@pytest.mark.timeout(900)
@pytest.mark.parametrize("output_dir", ["out", "$SHOAL_RUN_DIR/out"], ids=["outside", "inside"])
def test_three_machines_are_preempted_in_turn(tmp_path, s3, url, best_weight, output_dir):
    options = ("--lease-seconds=5", "--sigterm-is-notice", "--world-size=6")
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
    for steps in trained:
        assert steps == list(range(steps[0], steps[-1] + 1))
    last = cluster.summary()["steps"]
    assert set().union(*trained) == set(range(1, last + 1))
    prefix = "external-files/out" if output_dir == "out" else "out"
    checkpoints = list_checkpoints(cluster.bucket, prefix)
    assert len(checkpoints) == 2 and f"checkpoint-{BEST_STEP}" in checkpoints
    for name in ("model.safetensors", f"checkpoint-{BEST_STEP}/model.safetensors"):
        torch.testing.assert_close(
            load(cluster.bucket.read(f"{prefix}/{name}")[0])["weight"], best_weight
        )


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
