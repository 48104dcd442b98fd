"""Launch options and the worker environment."""

from unittest.mock import Mock

import pytest

from shoal.distributed.control.event_script import parse
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig, parse_workers
from shoal.launcher.membership.size import NO_LIMIT
from shoal.launcher.worker_group import LocalWorkerGroup, build_environment, threads_per_worker


def test_parse_workers():
    assert parse_workers("3") == (3, 1, NO_LIMIT)
    assert parse_workers("1:4") == (4, 1, 4)
    assert parse_workers("2:2") == (2, 2, 2)
    for text in ("0", "0:4", "-1", "", "a", "1:", ":4", "1:2:3", "1.5"):
        with pytest.raises(UsageError, match="--workers"):
            parse_workers(text)
    with pytest.raises(UsageError, match="Did you mean --workers 1:4"):
        parse_workers("4:1")


def settings(tmp_path, **fields):
    train = tmp_path / "train.py"
    train.write_text("")
    return LaunchConfig(**{"train_script": train, "run_dir": tmp_path / "run", **fields})


def test_invalid_config_is_rejected(tmp_path):
    for fields, message in (
        ({"train_script": tmp_path / "none.py"}, "no such file"),
        ({"hang_seconds": 0.0}, "--hang-seconds 0.* default of 60"),
        ({"checkpoint_seconds": float("nan")}, "--checkpoint-every nan .* default of 60"),
        ({"patience_seconds": -1.0}, "--patience -1 .* default of 300"),
        ({"port": 70000}, "--port 70000 .* 1 to 65535, or 0"),
        ({"port": -1}, "--port -1"),
        ({"max_restarts": -1}, "--max-restarts -1 .* default of 10"),
        ({"bind": "10.0.0..1"}, "--bind 10.0.0..1 .* address"),
    ):
        with pytest.raises(UsageError, match=message):
            settings(tmp_path, **fields)
    with pytest.raises(UsageError, match="--advertise"):
        _ = settings(tmp_path, bind="0.0.0.0").reachable
    assert settings(tmp_path, bind="0.0.0.0", advertise="10.0.0.5").reachable == "10.0.0.5"


def test_worker_environment(tmp_path, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("shoal.launcher.worker_group.available_cpus", lambda: 8)
    join = parse("[[event]]\nat_step = 1\njoin = 2")
    given = settings(
        tmp_path,
        start=2,
        events=join,
        resume=True,
        checkpoint_seconds=5.0,
        is_checkpoint_interval_given=True,
    )
    environment = build_environment(given, "w7", 1, "127.0.0.1:5", "secret")
    assert (environment["LOCAL_RANK"], environment["LOCAL_WORLD_SIZE"]) == ("1", "2")
    assert build_environment(given, "w8", 3, "127.0.0.1:5", "secret")["LOCAL_WORLD_SIZE"] == "4"
    assert environment["OMP_NUM_THREADS"] == "2"
    assert environment["SHOAL_CONTROL"] == "127.0.0.1:5"
    assert environment["SHOAL_TOKEN"] == "secret"
    assert environment["SHOAL_WORKER"] == "w7"
    assert environment["SHOAL_RESUME"] == "1"
    assert environment["SHOAL_CHECKPOINT_SECONDS"] == "5.0"
    assert "SHOAL_CHECKPOINT_SECONDS" not in build_environment(settings(tmp_path), "w0", 0, "", "")
    assert threads_per_worker(settings(tmp_path, start=100)) == 1
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    monkeypatch.setenv("SHOAL_RESUME", "1")
    environment = build_environment(settings(tmp_path), "w7", 0, "127.0.0.1:5", "secret")
    assert environment["OMP_NUM_THREADS"] == "3"
    assert "SHOAL_RESUME" not in environment


def test_max_restarts_0_does_not_declare_that_a_script_resumes(tmp_path):
    given = {"is_max_restarts_given": True}
    assert not settings(tmp_path).may_restart
    assert not settings(tmp_path, max_restarts=0, **given).may_restart
    assert settings(tmp_path, max_restarts=1, **given).may_restart
    assert settings(tmp_path, max_restarts=0, resume_arguments="", **given).may_restart


def test_workers_that_share_a_gpu_have_other_host_ids(tmp_path):
    def start_five():
        processes = Mock()
        group = LocalWorkerGroup(settings(tmp_path, start=5, shared_gpus=2), processes)
        for index in range(5):
            group.start(f"w{index}")
        return [call.args[2] for call in processes.start.call_args_list]

    workers = start_five()
    assert [worker["LOCAL_RANK"] for worker in workers] == list("01010")
    hosts = [worker["NCCL_HOSTID"] for worker in workers]
    assert [hosts.index(host) for host in hosts] == [0, 0, 2, 2, 4]
    assert start_five()[0]["NCCL_HOSTID"] not in hosts  # Another launcher may use the same GPUs.
