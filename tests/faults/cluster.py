"""Real launchers that stand for machines and train ``counting_worker.py`` with forked workers."""

import contextlib
import ctypes
import json
import os
import platform
import shlex
import signal
from pathlib import Path

from safetensors.torch import load_file

from shoal._support.bucket import Bucket
from shoal._support.journal import read
from shoal.launcher.rundir import read_control
from shoal.launcher.storage.bucket.lease import read_lease
from shoal.launcher.supervisor.loop import Supervisor
from tests.faults import counting_worker
from tests.launcher.supervised import until
from tests.support import forked
from tests.support.processes import WorkerProcesses, reserve_port

TOKEN = "0123456789abcdef"
SECONDS = 90.0
FAILURE_SIGNAL = signal.SIGVTALRM  # makes a supervisor's next pass raise


def launch(name, namespace, arguments):
    os.setsid()
    signal.signal(FAILURE_SIGNAL, lambda *_: setattr(Supervisor, "_tick", None))
    platform.node = lambda: name
    if namespace:
        enter_network(namespace)
    forked.main(arguments)


def launch_on_empty_disk(disk, environment, *arguments):
    disk.mkdir(parents=True)
    os.chdir(disk)
    os.environ.update(environment)
    launch(*arguments)


def enter_network(namespace):
    """Move the calling thread into a network namespace."""
    with open(f"/run/netns/{namespace}") as file:
        assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0


def send(pids, signum):
    """Signal the process groups that these launchers and their children lead."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signum)


class Cluster:
    """Machine 0 starts as the supervisor, with ``options``. Without ``hosts``, all use loopback."""

    def __init__(self, directory, mode, *options, epochs, shared=True, hosts=None, data=()):
        self.directory, self.mode, self.shared = directory, mode, shared
        self.samples = epochs * counting_worker.SAMPLES
        self.disk, self.hosts = directory / "disk", hosts
        self.run_dir = self.disk / "run"
        self.launchers, self.run_dirs = {}, {}
        self.first = 0
        self._port, self._options = str(7000 if hosts else reserve_port()), options
        self._script = [counting_worker.__file__, str(directory), mode, str(epochs), *data]
        self.herd = WorkerProcesses(directory, {"SHOAL_TOKEN": TOKEN, "OMP_NUM_THREADS": "1"})
        (directory / "steps").touch()

    def start(self, machine, *options):
        """Start a machine with the command that a scheduler would give it each time."""
        run_dir = self.run_dir
        if machine == self.first:
            address = ("--bind", self._address(machine), "--port", self._port)
            options = (*address, *self._options, *options)
            options += ("--resume",) * run_dir.exists()
        else:
            options += ("--join", f"{self._address(self.first)}:{self._port}")
            run_dir = run_dir if self.shared else self.disk / f"own-{len(self.herd.children)}"
        self.run_dirs[machine] = run_dir
        return self._launch(machine, ["--run-dir", str(run_dir), *options, *self._script])

    def start_anywhere(self, machine, *options):
        """Start a machine with the one command that all machines can have."""
        options = (*self._options, "--auto-resume", "--bind", self._address(machine), *options)
        return self._launch(machine, ["--run-dir", str(self.run_dir), *options, *self._script])

    def resume_as_advised(self, machine):
        """Run the command that a machine printed after it lost the supervisor."""
        program, verb, *arguments = shlex.split(self.launchers[machine].log.splitlines()[-1])
        assert (program, verb) == ("shoal", "run"), self.launchers[machine].log
        self.first, self.run_dir = machine, self.run_dirs[machine]
        return self._launch(machine, [*self._options, *arguments])

    def _launch(self, machine, arguments):
        name, namespace = f"machine{machine}", self.hosts and self.hosts[machine].name
        self.launchers[machine] = self.herd.start(
            *(launch, name, namespace, ["run", "--no-report", *arguments]),
            name=f"{name}-{len(self.herd.children)}",
        )
        return self.launchers[machine]

    def _address(self, machine):
        return self.hosts[machine].address if self.hosts else "127.0.0.1"

    @property
    def alive(self):
        return [machine for machine, launcher in self.launchers.items() if launcher.alive]

    @property
    def supervisor(self):
        pid = read_control(self.run_dir).get("pid")
        return next((m for m in self.alive if self.launchers[m].pid == pid), None)

    def pids(self, machine):
        """The launcher and its children."""
        pid = self.launchers[machine].pid
        with contextlib.suppress(OSError):
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text()
            return [pid, *map(int, children.split())] if machine in self.alive else []
        return []

    def workers(self, machine):
        """The pids of a machine's live workers that have trained."""
        return sorted({worker for _, worker in self.steps()} & set(self.pids(machine)))

    def steps(self):
        """The pids of the launcher and the worker for each step so far."""
        lines = (self.directory / "steps").read_text().split("\n")[:-1]
        return [tuple(map(int, line.split())) for line in lines]

    def count_final_runs(self):
        """How often a primary has run the code after the script's loop."""
        return len((self.directory / "final").read_text().split())

    def events(self, kind):
        paths = self.disk.glob("*/events.jsonl")
        return [row for path in paths for row in read(path) if row["kind"] == kind]

    def until(self, condition, what):
        return until(condition, f"{what}; see {self.directory}", SECONDS)

    def until_training(self, *machines, steps=2):
        """Wait until each of these machines has made more steps."""
        before = len(self.steps())

        def have_trained():
            new = [launcher for launcher, _ in self.steps()[before:]]
            for machine in machines:
                assert machine in self.alive, self.launchers[machine].log
            return all(new.count(self.launchers[m].pid) >= steps for m in machines)

        self.until(have_trained, f"steps on machines {machines}")

    @contextlib.contextmanager
    def frozen(self, pids):
        send(pids, signal.SIGSTOP)
        try:
            yield
        finally:
            send(reversed(pids), signal.SIGCONT)

    def finish(self, *machines):
        """Train to the end at full speed and return these machines' exit codes."""
        (self.directory / "hurry").touch()
        return [self.launchers[machine].wait(SECONDS) for machine in machines]

    def summary(self):
        path = self.run_dir / "summary.json"
        return json.loads(path.read_text()) if path.exists() else None

    def miscounted(self):
        """Return the numbers of samples that the final weights lack and have more than once.

        Under a leader rule, a sample is missing if no worker has lived to report it.
        """
        weights = load_file(self.directory / "counts.safetensors")
        repeated = weights["repeated"] != 0
        adds_up_updates = self.mode in ("all-reduce", "powersgd", "parameter-server", "sharded")
        if adds_up_updates:
            repeated |= weights["trained"] > 1.5
        missed = int((weights["trained"] <= 0).sum())
        if self.mode.startswith("leader"):
            missed = self.samples - len(set((self.directory / "reported").read_text().split()))
        return missed, int(repeated.sum())


class BucketCluster(Cluster):
    """Every start is a new machine with an empty disk. Each reaches the bucket through its proxy."""

    def __init__(self, directory, mode, *options, url, proxies, epochs, hosts=None, data=()):
        super().__init__(directory, mode, *options, epochs=epochs, hosts=hosts, data=data)
        self.run_dir = url
        self.bucket = Bucket(url)
        self.proxies = proxies

    def start(self, machine, *options):
        return self.start_anywhere(machine, *options)

    def _launch(self, machine, arguments):
        name = f"machine{machine}-{len(self.herd.children)}"
        self.launchers[machine] = self.herd.start(
            *(launch_on_empty_disk, self.disk / name, self.proxies[machine].environment),
            *(name, self.hosts and self.hosts[machine].name, ["run", "--no-report", *arguments]),
            name=name,
        )

    @property
    def supervisor(self):
        """Needs ``hosts``, since it goes by the lease's address."""
        lease = read_lease(self.bucket)
        host = lease and lease[0].address.rpartition(":")[0]
        return next((machine for machine in self.alive if self._address(machine) == host), None)

    def events(self, kind):
        """The events on the launchers' disks, where those of earlier launches can be repeated."""
        found = []
        for machine in list(self.disk.iterdir()):
            with contextlib.suppress(FileNotFoundError):  # a launcher has emptied its directory
                paths = machine.glob("runs/s3-*/events.jsonl")
                found += [row for path in paths for row in read(path) if row["kind"] == kind]
        return sorted({row["time"]: row for row in found}.values(), key=lambda row: row["time"])

    def summary(self):
        found = self.bucket.read("summary.json")
        return found and json.loads(found[0])

    def count_checkpoints(self):
        return sum(key.endswith("manifest.json") for key in self.bucket.list())
