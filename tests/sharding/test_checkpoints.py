"""Resume real sharded runs, and compare all that they store with plain PyTorch."""

import json
import signal
from contextlib import closing
from functools import partial

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

from shoal._support.trees import map_tensors
from shoal.launcher.storage.bucket import mirror
from tests.faults.cluster import BucketCluster, Cluster, send
from tests.launcher.bucket.server import BUCKET, serve_s3
from tests.sharding import resumed
from tests.sharding.resumed import Training

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(300),
    pytest.mark.filterwarnings("ignore:torch.distributed is .* in a single process"),
]
assert_close = partial(torch.testing.assert_close, atol=1e-10, rtol=0)
SPANNING = ("--replica-size=2", "--nnodes=2")


def train(steps):
    training = Training(is_sharded=False)
    for _ in range(steps):
        training.step(training.data)
    return training


def check_checkpoint(run_dir, steps):
    plain = train(steps)
    expected = {
        "model": plain.model.state_dict(),
        "optimizer.state": {str(i): s for i, s in plain.optimizer.state_dict()["state"].items()},
        "extra.average": plain.average.state_dict(),
        "extra.functions.saved.sums": plain.sums,
        "extra.late.value": plain.late,
    }
    stored = map_tensors(torch.zeros_like, expected)
    dcp.load(stored, checkpoint_id=run_dir / f"checkpoints/step-{steps:012d}", no_dist=True)
    assert_close(stored, expected)


@pytest.mark.parametrize(
    "sizes",
    [(2, 1, None, 3), pytest.param((None, 1, 4, 2), marks=pytest.mark.release_check)],
    ids=str,
)
def test_resumes_change_the_replica_size(run, sizes):
    for number, size in enumerate(sizes, 1):
        options = f"--workers {size} --replica-size {size}" if size else "--workers 1"
        options += " --resume" * (number > 1)
        run.start(options, "resumed.py", EPOCHS=3 * number).wait()
        plain = train(3 * number)
        assert_close(load_file(run.directory / "run/model.safetensors"), plain.model.state_dict())
        assert_close(load_file(run.directory / "average.safetensors"), plain.average.state_dict())
    assert [event["step"] for event in run.events("resume")] == [3, 6, 9]
    assert_close(load_file(run.directory / "second.safetensors"), train(2).model.state_dict())
    # A resume keeps the files that the first set-up wrote.
    assert_close(load_file(run.directory / "start.safetensors"), train(0).model.state_dict())
    check_checkpoint(run.directory / "run", 12)
    assert len(list(run.directory.glob("run/checkpoints/step-*12/frozen-*"))) == sizes[-1]


def until_running(cluster, condition, what):
    cluster.until(lambda: condition() or len(cluster.alive) < len(cluster.launchers), what)
    assert condition(), [launcher.log for launcher in cluster.launchers.values()]


def hold_on_two_machines(cluster):
    """Start a replica with one shard on each, and return the workers' pids once step 3 is stored."""
    cluster._script = [resumed.__file__, str(cluster.directory)]
    cluster.disk.mkdir()
    cluster.start(0)
    until_running(cluster, lambda: cluster.events("worker_started"), "the first machine")
    cluster.start(1)
    until_running(cluster, lambda: len(list(cluster.directory.glob("held-*"))) == 2, "step 3")
    return [int(path.name.split("-")[2]) for path in sorted(cluster.directory.glob("held-*"))]


@pytest.mark.release_check
def test_a_replica_spans_machines_without_a_shared_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cluster = Cluster(tmp_path, "", *SPANNING, "--auto-resume", epochs=6, shared=False)
    with closing(cluster.herd):
        send(hold_on_two_machines(cluster)[1:], signal.SIGKILL)
        assert cluster.finish(0, 1) == [0, 0]
    assert [event["step"] for event in cluster.events("resume")] == [3]
    check_checkpoint(cluster.run_dir, 6)
    assert_close(load_file(cluster.run_dir / "model.safetensors"), train(6).model.state_dict())
    assert not list(cluster.run_dirs[1].glob("checkpoints/*"))


@pytest.mark.parametrize(
    "signum",
    [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.release_check)],
    ids=["kill", "notice"],
)
@pytest.mark.release_check
def test_a_takeover_resumes_a_replica_from_the_bucket(tmp_path, tmp_path_factory, signum):
    with serve_s3(tmp_path_factory.mktemp("s3")) as s3:
        options = (*SPANNING, "--lease-seconds=3", "--sigterm-is-notice")
        url = f"s3://{BUCKET}/run"
        cluster = BucketCluster(tmp_path, "", *options, url=url, proxies=[s3] * 3, epochs=6)
        with closing(cluster.herd):
            hold_on_two_machines(cluster)
            cluster.until(cluster.count_checkpoints, "the upload")
            send(cluster.pids(0), signum)
            if signum == signal.SIGTERM:
                cluster.until(lambda: cluster.events("hand_over"), "the notice")
            (tmp_path / "hurry").touch()
            cluster.until(lambda: cluster.events("takeover"), "the takeover")
            cluster.start(2)
            assert cluster.finish(1, 2) == [0, 0]
        copy = tmp_path / "copy"
        mirror.download_checkpoints(cluster.bucket, cluster.bucket.list(), copy, print)
        cluster.bucket.download_to("model.safetensors", copy / "model.safetensors")
        (step,) = (event["step"] for event in cluster.events("resume"))
        manifest, _ = cluster.bucket.read(f"checkpoints/step-{step:012d}/manifest.json")
    # The script's own checkpoint is from within the third epoch. A notice adds a later one.
    assert (json.loads(manifest)["history"]["epochs"] > 2) == (signum == signal.SIGTERM)
    check_checkpoint(copy, 6)
    assert_close(load_file(copy / "model.safetensors"), train(6).model.state_dict())


@pytest.mark.release_check
def test_periodic_checkpoints_survive_kills_and_a_preemption(run):
    periodic = "--replica-size 2 --checkpoint-every 0.01"
    run.start(f"{periodic} --workers 4:4", FAULTS="2:1:forward 5:0:stop").wait()
    assert run.events("checkpoint")
    assert not run.events("doubt")  # The step that carries the stop has a vote too.
    run.start("--replica-size 3 --workers 3 --resume", FAULTS="8:1:term", FULL=3).wait(75)
    run.start("--workers 1 --resume", MODE="unsharded").wait().check(2)
    first, second = (event["step"] for event in run.events("resume"))
    assert first < 8 <= second
    for event in run.events(
        "checkpoint_failed"
    ):  # The killed worker may have been writing its part.
        assert event["step"] <= 2 and "only 1 of 2 shards" in event["error"]
    assert len(list(run.directory.glob("run/checkpoints/step-*"))) == 3
