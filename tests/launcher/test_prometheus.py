"""``shoal status --prometheus``, also with a real Prometheus server on loopback."""

import contextlib
import http.client
import json
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from urllib.parse import quote

import pytest

from shoal._support.fs import write_json
from shoal.cli import main
from shoal.launcher.outputs.prometheus import StatusCollector
from shoal.launcher.outputs.status import read_status
from shoal.launcher.rundir import find_control
from tests.launcher.supervised import TRAIN, until
from tests.launcher.test_status import write_run
from tests.prerequisites import require
from tests.support.processes import reserve_port

ALERTS = Path(__file__).parents[2] / "examples" / "prometheus_alerts.yaml"


@pytest.fixture
def prometheus_programs():
    require(shutil.which("prometheus") and shutil.which("promtool"), "Prometheus is not installed")


def collect(run_dir):
    """Return the run's state, and its other values."""
    states, *metrics = StatusCollector("a", partial(read_status, run_dir)).collect()
    (state,) = (sample.labels["state"] for sample in states.samples if sample.value)
    return state, {s.name.removeprefix("shoal_"): s.value for m in metrics for s in m.samples}


def request(port, path, method="GET"):
    with contextlib.closing(
        http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    ) as connection:
        connection.request(method, path)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()


@contextlib.contextmanager
def running(*command):
    with subprocess.Popen(list(map(str, command))) as process:
        try:
            yield
        finally:
            process.kill()


def test_known_values_are_exported_and_unknown_ones_are_absent(tmp_path):
    assert collect(tmp_path) == ("unreachable", {})
    events = [
        ("start", 0),
        ("checkpoint", 2, {"step": 2, "write_seconds": 1.5}),
        ("worker_exited", 3, {"worker": "w1", "code": -9, "reason": "elsewhere"}),
        ("worker_exited", 3, {"worker": "w2", "code": 75, "reason": "elsewhere"}),
        ("kill", 4, {"step": 2, "seconds_without_progress": 1.0}),
    ]
    write_run(tmp_path, events, [1, 2, 5])
    write_json(tmp_path / f"checkpoints/step-{2:012d}/manifest.json", {"files": {}})
    _, values = collect(tmp_path)
    assert values.pop("checkpoint_age_seconds") >= 0
    assert values == {
        "step": 3,
        "samples": 3,
        "goodput_ratio": 0.75,
        "worker_failures_total": 1,
        "takeovers_total": 0,
        "checkpoint_step": 2,
        "checkpoint_write_seconds": 1.5,
        "uploads_failing": 0,
    }


@pytest.mark.parametrize("options", ["port", "70000", "0 --watch"])
def test_wrong_options_are_refused(tmp_path, capsys, options):
    assert main(["status", str(tmp_path), "--prometheus", *options.split()]) == 2
    assert "--prometheus" in capsys.readouterr().err


def test_the_missing_extra_is_named(tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    assert main(["status", str(tmp_path), "--prometheus=0"]) == 2
    assert "shoal[prometheus]" in capsys.readouterr().err


@pytest.mark.usefixtures("prometheus_programs")
@pytest.mark.slow
def test_each_alert_fires_only_for_its_problem():
    subprocess.run(["promtool", "check", "rules", ALERTS], check=True)
    cases = Path(__file__).with_name("prometheus_alerts_test.yaml")
    subprocess.run(["promtool", "test", "rules", cases], check=True)


@pytest.mark.usefixtures("prometheus_programs")
@pytest.mark.processes
def test_prometheus_follows_a_run_through_a_takeover(run, tmp_path):
    port, server_port = reserve_port(), reserve_port()
    job = {"job_name": "shoal", "static_configs": [{"targets": [f"127.0.0.1:{port}"]}]}
    config = {
        "global": {"scrape_interval": "2s"},
        "scrape_configs": [job],
        "rule_files": [str(ALERTS)],
    }
    write_json(tmp_path / "prometheus.yml", config)

    def await_all(*conditions):
        path = f"/api/v1/query?query={quote(' and on (run) '.join(conditions))}"

        def holds():
            with contextlib.suppress(ConnectionError):
                code, text = request(server_port, path)
                return code == 200 and json.loads(text)["data"]["result"]

        until(holds, conditions)

    with (
        running(sys.executable, "-m", "shoal", "status", tmp_path / "run", f"--prometheus={port}"),
        running(
            "prometheus",
            f"--config.file={tmp_path}/prometheus.yml",
            f"--storage.tsdb.path={tmp_path}/data",
            f"--web.listen-address=127.0.0.1:{server_port}",
        ),
    ):
        options = ("--auto-resume", "--gather-machines=2", "--lease-seconds=3")
        first = run(TRAIN, *options)
        first.until_events("worker_started", 1)
        second = run(TRAIN, *options)
        trains = ("idelta(shoal_step[1m]) > 0", "shoal_samples_per_second > 0")
        await_all("shoal_workers == 2", "shoal_takeovers_total == 0", *trains)

        _, page = request(port, "/metrics")
        subprocess.run(["promtool", "check", "metrics"], input=page, text=True, check=True)
        assert not any(text in page for text in (*find_control(str(first.run_dir)), str(tmp_path)))
        assert request(port, "/resize", "POST")[0] == 405

        first.process.kill()
        await_all("shoal_workers == 1", "shoal_takeovers_total == 1", *trains)
        (second.run_dir / "model.safetensors").touch()
        second.finish()
        assert second.wait() == 0
        await_all('shoal_state{run="run",state="finished"} == 1', "shoal_workers == 0")
