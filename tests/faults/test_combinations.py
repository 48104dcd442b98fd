"""Modes and kinds of data under ``shoal run``. A worker is lost early, and each sample still trains once."""

import signal

import pytest

from tests.faults.cluster import Cluster, send
from tests.faults.counting_worker import LIMIT_STEPS, LOCAL_BATCH, PERIOD, SAMPLES

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

EPOCHS = 2
UNEVEN = "[[event]]\nat_step = 1\nleave = 1\nname = 'w3'\n"
SLOWER_DIES = UNEVEN + "[[event]]\nat_step = {}\nkill = 1\nname = 'w1'\n"


def start(directory, mode, data="tensor", *, workers=2, event="", script="", step_seconds=0.02):
    options = [f"--workers=1:{workers}", *["--groups=2"] * ("groups" in mode)]
    if script := script or (event and f"[[event]]\nat_step = 6\n{event} = 1\n"):
        (directory / "events.toml").write_text(script)
        options += ["--script", str(directory / "events.toml")]
    cluster = Cluster(directory, mode, *options, epochs=EPOCHS, data=(data, str(step_seconds)))
    cluster.start(0)
    return cluster


def run(directory, *arguments, **options):
    cluster = start(directory, *arguments, **options)
    with cluster.herd:
        assert cluster.launchers[0].wait(120) == 0, cluster.launchers[0].log
    # The run also succeeds if a worker fails by itself and is replaced.
    assert not [row for row in cluster.events("worker_exited") if row["code"] == 1]
    return cluster


def release_check(*values):
    return pytest.param(*values, marks=pytest.mark.release_check)


@pytest.mark.parametrize(
    ("mode", "data", "workers", "event"),
    [
        ("groups", "tensor", 2, "leave"),
        ("groups", "stream", 2, "kill"),
        ("groups", "batch-sampler", 2, "kill"),
        release_check("groups", "unsized", 2, "kill"),
        release_check("groups", "stream", 4, ""),
        ("groups-total-count", "tensor", 4, ""),
        release_check("groups-shards", "tensor", 2, ""),
        release_check("groups-sync-norm", "tensor", 4, ""),
        release_check("leader-groups", "tensor", 2, "kill"),
        release_check("leader-groups-leaders", "tensor", 2, ""),
        ("leader-groups-background", "tensor", 4, ""),
        release_check("leader-groups-background", "tensor", 2, "kill"),
        ("leader-background-leaders", "tensor", 4, "kill"),
        ("parameter-server", "stream", 2, "kill"),
        ("parameter-server", "batch-sampler", 2, "kill"),
        release_check("parameter-server", "unsized", 2, "kill"),
    ],
)
@pytest.mark.ci_cases(
    "groups-stream-2-kill",
    "groups-batch-sampler-2-kill",
    "groups-total-count-tensor-4-",
    "parameter-server-stream-2-kill",
    "parameter-server-batch-sampler-2-kill",
)
def test_every_sample_is_trained_once(tmp_path, mode, data, workers, event):
    cluster = run(tmp_path, mode, data, workers=workers, event=event)
    summary = cluster.summary()
    assert cluster.miscounted() == (0, 0)
    assert (summary["samples_used"], summary["samples_discarded"]) == (EPOCHS * SAMPLES, 0)
    assert "samples_approximate" not in summary
    if "leader" in mode and "background" in mode and workers > 2:
        assert any(row.get("own") for row in cluster.events("round"))


@pytest.mark.parametrize(
    ("mode", "data", "per_epoch"),
    [
        ("groups", "tensor", SAMPLES),
        ("groups", "stream", SAMPLES),
        release_check("groups", "drop-last", SAMPLES // 14 * 14),
        release_check("groups", "batch-sampler", SAMPLES),
        release_check("leader-groups", "tensor", SAMPLES),
        release_check("leader-groups-background", "tensor", SAMPLES),
    ],
)
@pytest.mark.release_check
def test_the_slower_of_two_uneven_groups_dies(tmp_path, mode, data, per_epoch):
    """The larger group needs half as many steps for its part, so it is past that of the first epoch."""
    script = SLOWER_DIES.format(9 if data == "drop-last" else 17)
    cluster = run(tmp_path, mode, data, workers=4, script=script, step_seconds=0.05)
    summary = cluster.summary()
    assert cluster.events("group_empty")
    assert cluster.miscounted() == (EPOCHS * (SAMPLES - per_epoch), 0)
    assert (summary["samples_used"], summary["samples_discarded"]) == (EPOCHS * per_epoch, 0)
    assert summary["samples_missed"] == 0 and "samples_approximate" not in summary


@pytest.mark.release_check
def test_a_sampler_s_earlier_epoch_is_discarded_with_a_warning(tmp_path):
    script = SLOWER_DIES.format(17)
    cluster = run(tmp_path, "groups", "sampler", workers=4, script=script, step_seconds=0.1)
    discarded = cluster.summary()["samples_discarded"]
    assert discarded and cluster.miscounted() == (discarded, 0)
    assert f"The updates of {discarded} samples were lost" in cluster.launchers[0].log


def test_background_groups_sync_only_once_in_a_period_while_one_waits(tmp_path):
    cluster = run(tmp_path, "leader-groups-background", workers=4, script=UNEVEN)
    synchronous = [row for row in cluster.events("round") if not row.get("own")]
    assert 0 < len(synchronous) <= EPOCHS * SAMPLES // 2 // LOCAL_BATCH // PERIOD
    assert cluster.miscounted() == (0, 0)


@pytest.mark.parametrize(
    ("mode", "data", "per_epoch"),
    [
        ("groups", "limit", 2 * LIMIT_STEPS * LOCAL_BATCH),
        ("parameter-server", "limit", 2 * LIMIT_STEPS * LOCAL_BATCH),
        release_check("local-sgd-shards", "limit", 2 * LIMIT_STEPS * LOCAL_BATCH),
        release_check("local-sgd-shards", "drop-last", 2 * (SAMPLES // 2 // 7) * 7),
    ],
)
def test_epochs_that_end_early(tmp_path, mode, data, per_epoch):
    cluster = run(tmp_path, mode, data, step_seconds=0)
    assert cluster.miscounted() == (EPOCHS * (SAMPLES - per_epoch), 0)
    assert cluster.summary()["samples_used"] == EPOCHS * per_epoch


@pytest.mark.release_check
@pytest.mark.parametrize("mode", ["groups-discard", "leader-background-discard"])
def test_discarded_samples_are_those_that_the_weights_lack(tmp_path, mode):
    cluster = run(tmp_path, mode, event="kill", step_seconds=0.06)
    assert cluster.miscounted() == (cluster.summary()["samples_discarded"], 0)


@pytest.mark.parametrize(
    ("mode", "how"),
    [
        ("distant-rounds", "sigterm"),
        ("distant-rounds", "stop"),
        ("distant-groups", "sigterm"),
        ("distant-groups", "stop"),
        release_check("distant-groups-total", "stop"),
        release_check("leader-distant-groups", "stop"),
        release_check("leader-distant-groups", "sigterm"),
    ],
)
def test_a_stop_does_not_wait_for_a_distant_round(tmp_path, mode, how):
    """Without the early round, the workers would go on to the end of the epoch."""
    cluster = start(tmp_path, mode, step_seconds=0.4)
    with cluster.herd:
        cluster.until_training(0, steps=4)
        if how == "stop":
            (tmp_path / "stop").touch()
        else:
            send([cluster.launchers[0].pid], signal.SIGTERM)
        assert cluster.launchers[0].wait(120) == (0 if how == "stop" else 75)
        trained = len(cluster.steps()) * LOCAL_BATCH
        assert trained < SAMPLES
        if "groups" in mode:
            assert trained < SAMPLES // 2  # the part of the group that did not stop
            summary = cluster.summary()
            assert summary["samples_used"] == trained
            assert summary["samples_expected"] == EPOCHS * SAMPLES
        (tmp_path / "stop").unlink(missing_ok=True)
        cluster.start(0)
        assert cluster.finish(0) == [0]
    assert len(cluster.steps()) * LOCAL_BATCH >= EPOCHS * SAMPLES
    assert cluster.miscounted() == (0, 0)


def test_a_stop_discards_nothing_of_a_group_that_is_an_epoch_behind(tmp_path):
    (tmp_path / "stop").write_text("1")
    cluster = run(tmp_path, "groups", workers=4, event="leave", step_seconds=0.05)
    summary = cluster.summary()
    assert summary["samples_discarded"] == 0
    assert cluster.miscounted() == (EPOCHS * SAMPLES - summary["samples_used"], 0)
