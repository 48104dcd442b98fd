"""``--ray`` on real clusters of several nodes, all on this machine."""

import ctypes
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal._support.journal import read
from shoal.cli import main
from tests.launcher import supervised
from tests.launcher.test_demand import ASKING, GROWTH
from tests.launcher.test_multi_host import EPOCHS, SAMPLES, TRAIN

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]
SECONDS = 150
CLONE_NEWNS = 0x20000

STUDY = """
name = "line"
workload = "line.py:workload"
global_batches = [2, 4, 8]
repeats = 1
goals = [{ metric = "val/loss", value = 0.01 }]
budget = { trials = 4, max_steps = 100 }
curves.sgd.space.lr = { scale = "log", min = 1e-2, max = 1.0 }
"""
# A runner that has claimed a search waits while the file named by HOLD exists.
WORKLOAD = """
import os, sys, time
from pathlib import Path
import torch
from shoal.study import Workload

def loss(output, target):
    if "--runner" in sys.argv and "HOLD" in os.environ:
        name, hold = sys.argv[-1], Path(os.environ["HOLD"])
        while hold.exists() and any(name in p.read_text() for p in Path(sys.argv[1]).glob("claims/*.?")):
            time.sleep(0.1)
    return (output - target).square().sum(-1)

def workload():
    x = torch.randn(64, 2, generator=torch.Generator().manual_seed(0))
    data = (x, x.sum(1, keepdim=True))
    return Workload(name="line", model=lambda: torch.nn.Linear(2, 1), loss=loss, train=data, val=data)
"""


class Site:
    """A cluster, a working directory ``code`` and the output directory ``shared/out``."""

    def __init__(self, root):
        from ray.cluster_utils import Cluster

        self.code, self.shared = root / "code", root / "shared"
        self.out = self.shared / "out"
        self.code.mkdir()
        self.shared.mkdir()
        os.chdir(self.code)
        head = {"num_cpus": 0, "include_dashboard": False}
        self.cluster = Cluster(True, head_node_args=head, shutdown_at_exit=False)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.cluster.shutdown()

    def write_script(self, text):
        here = f"Path({str(self.shared)!r})"
        (self.code / "train.py").write_text(text.replace("Path(__file__).parent", here))

    def write_study(self):
        (self.code / "line.toml").write_text(STUDY)
        (self.code / "line.py").write_text(WORKLOAD)

    def run(self, *options):
        return self._start(["run"], "--no-report", "--json", f"--run-dir={self.out}", *options)

    def study(self, *options):
        return self._start(["study", "run"], f"--out={self.out}", "--confirm=0", "--json", *options)

    def _start(self, verb, *options):
        command = [sys.executable, "-m", "shoal", *verb, "--ray", self.cluster.address, *options]
        with (self.shared / "stdout").open("w") as output:
            self.driver = subprocess.Popen(command, stdout=output)
        return self.driver

    def add_unshared_node(self):
        """Add a node that has another file system at ``shared``."""

        def add():
            assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0  # for this thread and its children
            subprocess.run(["mount", "-t", "tmpfs", "tmpfs", self.shared], check=True)
            self.cluster.add_node()

        self._node_thread = ThreadPoolExecutor(1)  # a node ends with the thread that started it
        self._node_thread.submit(add).result()

    def events(self, kind):
        path = self.out / "events.jsonl"
        return [row for row in read(path) if row["kind"] == kind] if path.exists() else []

    def until(self, condition):
        supervised.until(lambda: self.driver.poll() is not None or condition(), "", SECONDS)
        assert condition(), f"shoal exited with {self.driver.returncode}"

    def until_count(self, kind, count):
        self.until(lambda: len(self.events(kind)) >= count)

    def until_trains(self, name, workers):
        path = self.out / "metrics" / f"{name}.jsonl"
        self.until(lambda: path.exists() and any(r.get("workers") == workers for r in read(path)))


def test_fleet_follows_nodes_without_restarting_survivors(tmp_path):
    with Site(tmp_path) as site:
        (site.code / "sibling.py").touch()
        site.write_script("import sibling\n" + TRAIN)
        first = site.cluster.add_node()
        run = site.run("--workers=1:16", "train.py")
        site.until_count("worker_placed", 1)
        (site.code / "sibling.py").unlink()  # later nodes can get it only from Ray
        site.until_trains("w0", workers=1)
        second = site.cluster.add_node(num_cpus=2, node_ip_address="127.0.0.2")
        site.until_trains("w2", workers=3)
        site.cluster.remove_node(first, allow_graceful=False)
        site.until_count("worker_exited", 1)
        (site.shared / "finish").touch()
        assert run.wait(SECONDS) == 0
        placed = [(row["node"], row["host"]) for row in site.events("worker_placed")]
        assert placed == [(first.node_id, "127.0.0.1"), *[(second.node_id, "127.0.0.2")] * 2]
        for name in ("w1", "w2"):
            assert json.loads((site.shared / f"end-{name}").read_text()) == [EPOCHS] * SAMPLES
        assert json.loads((site.shared / "stdout").read_text())["exit_code"] == 0


@pytest.mark.release_check
def test_what_a_script_writes_to_its_working_directory_is_kept(tmp_path):
    script = "import sibling\nwith open('log.txt', 'a') as log: log.write(sibling.ROW)"
    with Site(tmp_path) as site:
        site.cluster.add_node()
        site.write_script(script)
        (site.code / "log.txt").write_text("old ")
        for row, options in [("one ", []), ("two ", ["--resume"])]:
            (site.code / "sibling.py").write_text(f"ROW = {row!r}")
            assert site.run(*options, "train.py").wait(SECONDS) == 0
        kept = {path.name: path.read_text() for path in (site.out / "external-files").iterdir()}
        assert kept == {"log.txt": "old one two "}
        assert (site.code / "log.txt").read_text() == "old "


@pytest.mark.release_check
def test_actors_are_requested_when_the_batch_asks_for_them(tmp_path):
    with Site(tmp_path) as site:
        site.write_script(ASKING)
        site.cluster.add_node(num_cpus=2)
        run = site.run("--workers=1:8", *GROWTH, "train.py")
        site.until_count("through", 1)
        assert len(site.events("worker_placed")) == 1
        assert "of 8 workers" not in str(site.events("note"))
        (site.shared / "more-1").touch()
        site.until_count("through", 2)
        (site.shared / "finish").touch()
        assert run.wait(SECONDS) == 0


@pytest.mark.release_check
def test_a_submitted_job_awaits_a_gpu_node_and_leaves_it_when_it_drains(tmp_path, monkeypatch):
    from ray._raylet import GcsClient
    from ray.core.generated import autoscaler_pb2 as autoscaler

    with Site(tmp_path) as site:
        site.write_script(TRAIN.replace('1000.0 * (name != "w0")', "0.0"))
        # What `ray job submit --working-dir` gives its command, and what the autoscaler reports.
        archive = shutil.make_archive(tmp_path / "code", "zip", tmp_path, "code")
        job = {"runtime_env": {"working_dir": f"file://{archive}"}, "metadata": {}}
        group = {"name": "gpu", "resources": {"CPU": 1, "GPU": 1}, "max_count": 4}
        control = GcsClient(address=site.cluster.address)
        control.report_cluster_config(
            autoscaler.ClusterConfig(node_group_configs=[group]).SerializeToString()
        )
        with monkeypatch.context() as patch:
            patch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", json.dumps(job))
            run = site.run("--checkpoint-every=3600", "train.py")
        site.until(lambda: "room for 0" in str(site.events("note")))
        first = site.cluster.add_node(num_cpus=2, num_gpus=1)
        site.until_trains("w0", workers=1)
        assert control.drain_node(first.node_id, autoscaler.DRAIN_NODE_REASON_PREEMPTION, "", 0)[0]
        site.until_count("worker_exited", 1)
        assert site.events("worker_exited")[0]["reason"] == "left"
        (site.shared / "finish").touch()
        second = site.cluster.add_node(num_gpus=1)
        assert run.wait(SECONDS) == 0
        placed = [row["node"] for row in site.events("worker_placed")]
        assert placed == [first.node_id, second.node_id]
        before, after = (read(site.out / "metrics" / f"w{index}.jsonl") for index in (0, 1))
        assert after[0]["step"] == before[-1]["step"] + 1
        assert json.loads((site.shared / "end-w1").read_text()) == [EPOCHS] * SAMPLES


def test_bad_options_are_refused(tmp_path, capfd):
    os.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        for options, message in [
            (f"--ray={address}", "Cannot reach Ray"),
            ("--ray=auto", "Cannot reach Ray"),
            *((f"--ray={a}", "neither") for a in ("", "local", f"ray://{address}", f"{address}00")),
            (f"--ray=auto --join={address}", "Omit"),
            ("--ray=auto --groups=2 --group-by=machine", "Omit --group-by"),
            ("--ray-resource=CPU=2", "requires --ray"),
            ("--ray=auto --run-dir=working_dir_files/_ray_pkg_1/runs/a", "Ray's temporary copy"),
            *(
                (f"--ray=auto --ray-resource={text}", "Expected NAME=AMOUNT")
                for text in ("2", "CPU", "CPU=0", "GPU=-1", "GPU=1.5", "GPU=nan", "GPU=inf")
            ),
        ]:
            assert main(["run", *options.split(), "train.py"]) == 2
            assert message in capfd.readouterr().err
    assert os.listdir() == ["train.py"]


@pytest.mark.release_check
def test_silent_server_is_refused(tmp_path, capfd, monkeypatch):
    monkeypatch.setattr("shoal.launcher.ray.cluster.HEALTH_CHECK_SECONDS", 3)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        assert main(["run", f"--ray={address}", f"--run-dir={tmp_path}", __file__]) == 2
    assert "no answer" in capfd.readouterr().err


@pytest.mark.release_check
def test_unusable_nodes_are_refused(tmp_path, capfd):
    def check_refused(driver, message):
        assert driver.wait(SECONDS) == 2
        assert message in capfd.readouterr().err
        assert os.listdir(site.shared) == ["stdout"]

    with Site(tmp_path) as site:
        site.write_script("import os\nif 'BROKEN' in os.environ: os._exit(2)\n" + supervised.TRAIN)
        site.write_study()
        site.cluster.add_node()
        check_refused(site.run("--ray-resource=GPU=1", "train.py"), "No Ray node has CPU=1 GPU=1")
        (site.code / ".gitignore").write_text("train.py")
        check_refused(site.run("train.py"), "It has no train.py")
        (site.code / ".gitignore").unlink()

        run = site.run("--workers=2", "train.py")
        site.until_count("through", 1)
        site.add_unshared_node()
        site.until(lambda: "does not share" in str(site.events("note")))
        broken = site.cluster.add_node(env_vars={"BROKEN": "1"})
        site.until(lambda: "no longer used" in str(site.events("note")))
        (tmp_path / "shoal-0.0.7.dist-info").mkdir()
        (tmp_path / "shoal-0.0.7.dist-info/METADATA").write_text("Version: 0.0.7")
        outdated = site.cluster.add_node(env_vars={"PYTHONPATH": str(tmp_path)})
        site.until(lambda: "0.0.7" in str(site.events("note")))
        site.cluster.add_node(wait=False)
        site.until_count("through", 2)
        assert [row["worker"] for row in site.events("worker_exited")] == ["w1"]
        site.cluster.remove_node(broken)
        site.cluster.remove_node(outdated)
        run.terminate()
        assert run.wait(SECONDS) == 75
        site.out.rename(tmp_path / "stopped")
        capfd.readouterr()
        check_refused(site.study("line.toml"), f"does not share {site.out}")


@pytest.mark.release_check
def test_resources_resize_stop_and_resume(tmp_path):
    report = """
names = "CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS", "LOCAL_RANK"
link.event({"kind": "seen", "values": [os.environ[n] for n in names], "pid": os.getpid(), "cwd": os.getcwd()})
train()
"""
    with Site(tmp_path) as site:
        site.out = site.code / "runs" / "out"
        site.write_script(supervised.WORKER + report)
        node = site.cluster.add_node(num_cpus=6, num_gpus=2)  # Ray does not check that GPUs exist
        run = site.run("--workers=1:4", "--ray-resource=CPU=2", "train.py")
        site.until_count("seen", 2)
        seen = site.events("seen")
        assert sorted(row["values"] for row in seen) == [["0", "2", "0"], ["1", "2", "0"]]
        assert seen[0]["cwd"] == str(site.code)
        os.kill(seen[0]["pid"], signal.SIGKILL)
        site.until_count("seen", 3)
        assert main(["resize", str(site.out), "1"]) == 0
        site.until_count("worker_exited", 2)
        free = site.cluster.global_state.available_resources
        site.until(lambda: free().get("GPU") == 1)
        assert main(["resize", str(site.out), "2"]) == 0
        site.until_count("seen", 4)
        run.kill()
        pids = [row["pid"] for row in site.events("seen")]
        supervised.until(lambda: not any(map(supervised.is_running, pids)), "no workers", SECONDS)
        supervised.until(lambda: free().get("GPU") == 2, "free GPUs", SECONDS)

        run = site.run("--resume", "--patience=1", "--drain-seconds=1", "train.py")
        site.until_count("seen", 5)
        site.cluster.remove_node(node, allow_graceful=False)
        assert run.wait(SECONDS) == 75


@pytest.mark.release_check
def test_recipe_and_failing_script(tmp_path, capfd):
    with Site(tmp_path) as site:
        site.cluster.add_node(num_cpus=2)
        site.write_study()
        (site.code / "recipe.toml").write_text(
            'workload = "line.py:workload"\nlocal_batch = 4\nepochs = 2\n'
            'optimizer = { name = "sgd", lr = 0.1 }\n'
        )
        assert site.run("--ray=auto", "--workers=2:16", "recipe.toml").wait(SECONDS) == 0
        assert site.events("finish")[0]["samples"] == 128
        site.out = site.shared / "failed"
        site.write_script("raise KeyError('typo')")
        assert site.run("--workers=2:16", "train.py").wait(SECONDS) == 1
        assert "KeyError: 'typo'" in capfd.readouterr().err


@pytest.mark.release_check
def test_study_survives_a_stop_and_a_lost_node(tmp_path):
    from shoal.study import run_study
    from shoal.study.run import open_study

    def results(path):
        directory, spec = open_study(path)
        return [directory.end_of(key)["goals"] for key in spec.searches()]

    with Site(tmp_path) as site:
        site.write_study()
        run_study("line.toml", tmp_path / "local", confirm_seeds=0)
        (tmp_path / "hold").touch()
        first = site.cluster.add_node(env_vars={"HOLD": str(tmp_path / "hold")})
        study = site.study("line.toml")
        site.until(lambda: list(site.out.glob("logs/*")))
        study.terminate()
        assert study.wait(SECONDS) == 75
        study = site.study("line.toml")
        site.until(lambda: list(site.out.glob("claims/*.?")))
        (site.code / "line.py").unlink()  # later nodes can get it only from Ray
        site.cluster.remove_node(first, allow_graceful=False)
        site.cluster.add_node(num_cpus=2)
        assert study.wait(SECONDS) in (0, 3)
        assert json.loads((site.shared / "stdout").read_text())
        assert list(site.out.glob("claims/*.1.released"))
        assert results(site.out) == results(tmp_path / "local")
