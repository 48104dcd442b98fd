"""Run train.py under `shoal run`, and repeat its committed steps with plain PyTorch in one process."""

import copy
import json
import os
import subprocess
import sys
import time
import warnings
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

from tests.sharding import lm
from tests.support import forked
from tests.support.processes import WorkerProcesses

HERE = Path(__file__).parent
TOLERANCE = 1e-10


def read_rows(paths):
    rows = []
    for path in paths:
        for line in path.read_text().splitlines():
            with suppress(ValueError):  # cut off by a kill
                rows.append(json.loads(line))
    return rows


def launch(directory, variables, arguments):
    """In a process that has imported torch already, as its workers then have."""
    os.chdir(directory)
    os.environ.update({name: str(value) for name, value in variables.items()})
    with open("output.txt", "a") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    forked.main(arguments)


class Run:
    """The launches of one run. `directory` is their working directory, and holds the run's in `run`."""

    def __init__(self, directory):
        self.directory = directory
        self.launchers = []
        self.processes = WorkerProcesses(directory, {"OMP_NUM_THREADS": "1"})
        (directory / "output.txt").touch()
        self.reference = {}
        self.by_step = {}
        with warnings.catch_warnings(action="ignore"):  # about the missing process group
            dcp.save(lm.initial().state_dict(), checkpoint_id=directory / "initial", no_dist=True)

    def start(self, options, script="train.py", **variables):
        """Start `shoal run OPTIONS`. train.py and probe.py read the environment `variables`."""
        arguments = ["run", "--run-dir", "run", "--no-report", *options.split(), str(HERE / script)]
        self.launchers.append(self.processes.start(launch, self.directory, variables, arguments))
        return self

    def wait(self, expected=0, seconds=100):
        """Wait for the newest launcher."""
        with suppress(AssertionError, TimeoutError):
            self.launchers[-1].wait(seconds)
        assert self.launchers[-1].exitcode == expected, self.output[-6000:]
        self.launchers.pop()
        return self

    def close(self):
        self.processes.close()

    def command(self, *arguments):
        """Run another command of shoal, and return its output."""
        command = [sys.executable, "-m", "shoal", *map(str, arguments)]
        return subprocess.check_output(command, cwd=self.directory, text=True)

    @property
    def output(self):
        return (self.directory / "output.txt").read_text()

    def logs(self, kind):
        return [row for row in read_rows(self.directory.glob("log-*")) if row["kind"] == kind]

    def events(self, kind):
        rows = read_rows(self.directory.glob("run/events.jsonl"))
        return [row for row in rows if row["kind"] == kind]

    @property
    def exits(self):
        return Counter(row["reason"] for row in self.events("worker_exited"))

    def until(self, condition):
        """Wait until the latest commit meets a condition, and return it."""
        while True:
            last = max(self.logs("commit"), key=lambda row: row["time"], default=None)
            if last and condition(last):
                return last
            assert self.launchers[-1].alive, self.output[-6000:]
            time.sleep(0.1)

    def hurry(self):
        (self.directory / "hurry").touch()
        return self

    def list_history(self):
        """Return the commits that the final weights hold, each with the `index` of its samples."""
        commits = self.logs("commit")
        by_row = {commit["row"]: commit for commit in commits}
        history = [max(commits, key=lambda commit: (commit["step"], commit["time"]))]
        while history[0]["parent"]:
            history.insert(0, by_row[history[0]["parent"]])
        batches = defaultdict(set)
        for row in self.logs("batch"):
            if not row["filler"]:
                batches[row["token"], row["step"]].add((row["name"], tuple(row["index"])))
        for commit in history:
            found = batches[commit["token"], commit["step"]]
            commit["index"] = [sample for _, index in found for sample in index]
            assert len(commit["index"]) == commit["stop"] - commit["start"]
        return history

    def check(self, epochs=None):
        """Assert that each sample was trained once per epoch, with plain PyTorch's scores and weights."""
        history = self.list_history()
        seen = [sample for commit in history for sample in commit["index"]]
        for first in range(0, len(seen), lm.SAMPLES):
            epoch = seen[first : first + lm.SAMPLES]
            assert len(set(epoch)) == len(epoch), "a sample was trained twice"
        assert epochs is None or len(seen) == epochs * lm.SAMPLES
        self._replay(history)
        self.check_weights(load_file(self.directory / "run/model.safetensors"))
        digests = defaultdict(set)
        for row in self.logs("end"):
            digests[row["step"], row["replica_size"], row["shard"]].add(row["digest"])
        assert all(len(found) == 1 for found in digests.values()), "the holders of a shard differ"
        return history

    def _replay(self, history):
        model, tokens = lm.initial(), lm.data()[:][0]
        optimizer, scheduler = lm.optimize(model)
        scores = self.logs("score")
        self.by_step = {0: copy.deepcopy(model.state_dict())}
        for commit in history:
            loss = lm.loss_of(model, tokens[commit["index"]])
            assert abs(loss.item() - commit["loss"]) < 1e-4  # It travels as float32.
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), lm.MAX_NORM)
            optimizer.param_groups[0]["lr"] *= commit["multiplier"]
            optimizer.step()
            optimizer.param_groups[0]["lr"] /= commit["multiplier"]
            scheduler.step()
            optimizer.zero_grad()
            self.by_step[commit["step"]] = copy.deepcopy(model.state_dict())
            for score in (score for score in scores if score["row"] == commit["row"]):
                assert abs(score["loss"] - lm.loss_of(model, tokens).item()) < TOLERANCE, score
        self.reference = model.state_dict()

    def check_weights(self, weights):
        """After `check`, assert that these are plain PyTorch's final weights."""
        torch.testing.assert_close(dict(weights), dict(self.reference), atol=TOLERANCE, rtol=0)
