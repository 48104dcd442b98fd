"""Faults at exact places in an exchange."""

import pytest

from tests.faults.cluster import Cluster


@pytest.mark.processes
def test_a_worker_that_hangs_in_a_sum_is_replaced_and_shows_its_stack(tmp_path):
    cluster = Cluster(
        tmp_path,
        "all-reduce",
        "--hang-seconds=4",
        "--timeout=exchange=2",
        epochs=8,
        data=("tensor", "0.05"),
    )
    with cluster.herd:
        cluster.start(1)
        cluster.start(0)
        cluster.until_training(0, 1)
        (stuck,) = cluster.workers(1)
        (tmp_path / f"hang-{stuck}").touch()
        cluster.until(lambda: set(cluster.workers(1)) - {stuck}, "a replacement")
        assert cluster.finish(0, 1) == [0, 0]
    assert [(row["worker"], row["phase"]) for row in cluster.events("hang")] == [("x1", "exchange")]
    assert "in wait_for_stuck_device" in cluster.launchers[1].log
    assert cluster.miscounted() == (0, 0)


@pytest.mark.processes
def test_a_round_stands_if_the_next_transfer_cannot_start(tmp_path):
    cluster = Cluster(tmp_path, "sparse-overlap", "--workers=2", epochs=4, data=("tensor", "0.1"))
    with cluster.herd:
        cluster.start(0)
        cluster.until_training(0)
        trigger = tmp_path / f"disconnect-{cluster.workers(0)[0]}"
        trigger.touch()
        assert cluster.finish(0) == [0]
    assert not trigger.exists()
    assert [row["code"] for row in cluster.events("worker_exited")] == [0, 0]
    assert cluster.miscounted() == (0, 0)
