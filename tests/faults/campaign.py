"""Seeded fault scripts on three machines.

Each script gets a network namespace per machine and a small tmpfs as its disk.
A seed fixes the mode, the faults and their durations, but
not how they interleave with training. Results are appended to ``OUT/results.jsonl``, and a failed
script leaves its files in ``OUT/SEED``.
"""

import argparse
import contextlib
import os
import random
import shutil
import signal
import subprocess
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from shoal._support.journal import Journal, read
from shoal.fleet.checkpoint import Checkpointer
from shoal.report.run import load_run
from tests.faults.cluster import Cluster, send
from tests.faults.counting_worker import MODES
from tests.launcher.test_multi_host import connected_hosts

MACHINES = (0, 1, 2)
FAULTS = (
    "kill_worker",
    "freeze_worker",
    "kill_machine",
    "freeze_machine",
    "kill_supervisor",
    "freeze_supervisor",
    "partition",
    "fill_disk",
    "truncate_checkpoint",
)
# These cut workers off from their peers without ending them.
ISOLATING = ("partition", "freeze_worker", "freeze_machine", "freeze_supervisor")
OPTIONS = (
    *("--lease-seconds=2", "--hang-seconds=4", "--checkpoint-every=1", "--gather-seconds=30"),
    *("--timeout=silent-peer=2", "--timeout=transfer-idle=2"),
)
# Below all of these timeouts, near the shorter ones, and above them.
DURATIONS_SECONDS = (0.5, 2.5, 6.0)


class FaultScript:
    """Applies three faults to a run. Its sleeps are the faults' durations and start times."""

    def __init__(self, seed, directory, hosts):
        self.random = random.Random(seed)
        mode = list(MODES)[seed % len(MODES)]
        self.faults = self.random.choices(FAULTS, k=3)
        options = OPTIONS + ("--groups=2", "--group-by=machine") * ("groups" in mode)
        shared = self.random.random() < 0.8
        self.cluster = Cluster(directory, mode, *options, epochs=4, shared=shared, hosts=hosts)
        self.result = {"seed": seed, "mode": mode, "shared": shared, "faults": []}

    def run(self):
        cluster = self.cluster
        self.restart_machines()
        self.until_all_train()
        for fault in self.faults:
            machine, seconds = self.random.choice(MACHINES), self.random.choice(DURATIONS_SECONDS)
            self.variant, overlaps = self.random.random() < 0.5, self.random.random() < 0.3
            time.sleep(self.random.random())
            if self.has_finished:
                break
            self.result["faults"].append([fault, machine, seconds, self.variant, time.time()])
            getattr(self, fault)(machine, seconds)
            if not overlaps:
                self.until_progress()
        calm_since = time.time()
        self.until_all_train()
        (cluster.directory / "hurry").touch()
        self.until(lambda: False, "the end of training")
        cluster.until(lambda: all(map(self.is_late, cluster.alive)), "the launchers' exits")
        cluster.herd.close()
        if cluster.events("finish")[0]["time"] < calm_since and not self.succeeded:
            # A fault struck while the results were written, and --resume writes them again.
            self.result["resumed_at_end"] = True
            for machine in reversed(MACHINES):
                cluster.start(machine)
            assert cluster.launchers[cluster.first].wait() == 0
        self.check()

    def is_late(self, machine):
        """Whether a machine started after the run's end and waits for a supervisor."""
        log = self.cluster.launchers[machine].log
        return log.startswith("Waiting up to") and log.count("\n") == 1

    @property
    def succeeded(self):
        cluster = self.cluster
        return (cluster.run_dir / "summary.json").exists() and cluster.summary()["exit_code"] == 0

    @property
    def has_finished(self):
        return bool(self.cluster.events("finish"))

    def until(self, condition, what):
        def holds():
            time.sleep(0.3)
            is_running = self.cluster.alive
            if self.has_finished or condition():
                return True
            assert is_running, "all launchers have exited"

        self.cluster.until(holds, what)

    def until_all_train(self):
        self.until(lambda: all(map(self.cluster.workers, MACHINES)), "a worker on each machine")

    def until_progress(self):
        before = len(self.cluster.steps())
        self.until(lambda: len(self.cluster.steps()) > before + 12, "progress")

    def find_supervisor(self):
        self.until(lambda: self.cluster.supervisor is not None, "a supervisor")
        return self.cluster.supervisor or 0

    def restart_machines(self):
        # The first machine starts last, so that it does not train alone.
        for machine in sorted(MACHINES, key=lambda machine: machine == self.cluster.first):
            if machine not in self.cluster.alive and not self.has_finished:
                self.cluster.start(machine)

    def kill_worker(self, machine, _seconds):
        for victim in MACHINES if self.variant and machine == 0 else [machine]:
            send(self.cluster.workers(victim), signal.SIGKILL)

    def freeze_worker(self, machine, seconds):
        with self.cluster.frozen(self.cluster.workers(machine)):
            time.sleep(seconds)

    def kill_machine(self, machine, seconds):
        """Kill a machine, and in the variant let it vanish without closing its connections."""
        cluster = self.cluster
        is_fatal = machine == self.find_supervisor() and not cluster.shared
        if is_fatal:
            survivor = (machine + 1) % len(MACHINES)
            self.until(lambda: cluster.workers(survivor), "a survivor with state")
        cluster.hosts[machine].cable("down" if self.variant else "up")
        cluster.launchers[machine].kill()
        time.sleep(seconds)
        cluster.hosts[machine].cable("up")
        if is_fatal:
            codes = [cluster.launchers[other].wait() for other in MACHINES]
            assert codes[survivor] == 75
            cluster.resume_as_advised(survivor)
        self.restart_machines()

    def freeze_machine(self, machine, seconds):
        """Suspend a machine, or in the variant only its launcher."""
        with self.cluster.frozen(self.cluster.pids(machine)[: 1 if self.variant else None]):
            time.sleep(seconds)

    def kill_supervisor(self, _machine, seconds):
        self.kill_machine(self.find_supervisor(), seconds)

    def freeze_supervisor(self, _machine, seconds):
        self.freeze_machine(self.find_supervisor(), seconds)

    def partition(self, machine, seconds):
        self.cluster.hosts[machine].cable("down")
        time.sleep(seconds)
        self.cluster.hosts[machine].cable("up")

    def fill_disk(self, machine, seconds):
        """Fill the disk, and in the variant kill a worker meanwhile."""
        filler = self.cluster.disk / "filler"
        with contextlib.suppress(OSError), filler.open("wb", buffering=0) as file:
            while file.write(bytes(1 << 20)):
                pass
        if self.variant:
            self.kill_worker(machine, seconds)
        time.sleep(seconds)
        filler.unlink()
        # A launcher refuses to start on a full disk, so start it again as a scheduler would.
        self.restart_machines()

    def truncate_checkpoint(self, machine, _seconds):
        """Kill all machines, cut a file of the newest checkpoint in half, and start them again."""
        cluster = self.cluster

        def intact():
            # A recursive pattern would enter directories that a writer is renaming.
            group = "group-*/" * ("groups" in cluster.mode)
            paths = sorted(cluster.run_dir.glob(f"checkpoints/{group}step-*"))
            paths = [path for path in paths if not (path / "truncated").exists()]
            return [path for path in paths if path.parent == paths[0].parent]

        self.until(lambda: len(intact()) > 1, "two checkpoints")
        if self.has_finished:
            return
        for launcher in cluster.launchers.values():
            launcher.kill()
        newest = intact()[-1]
        file = sorted(newest.iterdir())[machine + self.variant]
        os.truncate(file, file.stat().st_size // 2)
        (newest / "truncated").touch()
        self.restart_machines()

    def check(self):
        cluster = self.cluster
        for path in cluster.disk.rglob("*.jsonl"):
            read(path)
        load_run(cluster.run_dir)
        places = {path.parent for path in cluster.run_dir.glob("checkpoints/**/step-*")}
        assert places, "no checkpoint"
        for place in places:
            Checkpointer(place, every_seconds=1).load_newest()
        for path in cluster.directory.rglob("*.log"):
            assert "Traceback" not in path.read_text(), path
        summary = cluster.summary()
        missed, repeated = cluster.miscounted()
        discarded = summary.get("samples_discarded", 0)
        self.result |= {"missed": missed, "repeated": repeated, "discarded": discarded}
        self.result["takeovers"] = len(cluster.events("takeover"))
        assert summary["exit_code"] == 0
        assert summary["samples_used"] + discarded == summary["samples_expected"] == cluster.samples
        if summary.get("samples_approximate"):
            self.result["approximate"] = True
            assert any(fault in ISOLATING for fault, *_ in self.result["faults"])
        else:
            assert repeated == 0
        if cluster.mode.startswith("leader"):
            # A checkpoint can lack reported samples, which are discarded if their epoch is over.
            assert missed <= discarded
        else:
            assert missed == discarded


def run_script(seed, out):
    directory, started = out / str(seed), time.monotonic()
    shutil.rmtree(directory, ignore_errors=True)
    disk = directory / "disk"
    disk.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", disk], check=True)
    with connected_hosts(f"seed{seed}") as hosts:
        script = FaultScript(seed, directory, hosts)
        try:
            with script.cluster.herd:
                script.run()
        except Exception:
            script.result["error"] = traceback.format_exc()
            subprocess.run(["cp", "-r", disk, directory / "copy"])
    subprocess.run(["umount", "--lazy", disk], check=True)
    if "error" not in script.result:
        shutil.rmtree(directory)
    return {**script.result, "seconds": round(time.monotonic() - started, 1)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path)
    parser.add_argument("seeds", type=int, nargs="+")
    parser.add_argument("--jobs", type=int, default=6, help="scripts to run at once")
    arguments = parser.parse_args()
    with Journal(arguments.out / "results.jsonl") as results:

        def passes(seed):
            result = run_script(seed, arguments.out.resolve())
            results.append(result)
            return "error" not in result

        with ThreadPoolExecutor(arguments.jobs) as pool:
            return list(pool.map(passes, arguments.seeds)).count(False) > 0
