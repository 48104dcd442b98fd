"""Observe a run of ``train.py`` or ``unedited.py`` through its files."""

import json
import shutil
import time
from pathlib import Path

from safetensors.numpy import load_file

from shoal._support.journal import read

SECONDS = 240.0


def until(condition, what):
    deadline = time.monotonic() + SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within {SECONDS:g} s: {what}"
        time.sleep(0.3)
    return result


class Training:
    script = "train.py"
    options = ()
    time_limit_signal = "TERM"

    def __init__(self, directory, name):
        self.directory = directory
        self.run_dir = directory / "runs" / name
        shutil.copy(Path(__file__).with_name(self.script), directory / "train.py")
        (directory / "steps").touch()

    def list_steps(self):
        """Return the number and the size of each worker's steps."""
        lines = (self.directory / "steps").read_text().split("\n")[:-1]
        return [(int(step), int(workers)) for step, workers, _ in map(str.split, lines)]

    def events(self, kind):
        return [row for row in read(self.run_dir / "events.jsonl") if row["kind"] == kind]

    def until_training(self, workers):
        before = len(self.list_steps())

        def has_trained():
            return len({step for step, size in self.list_steps()[before:] if size == workers}) >= 3

        until(has_trained, f"steps of {workers} workers")

    def find_checkpoint(self):
        names = [
            path.name.removeprefix("step-") for path in self.run_dir.glob("checkpoints/step-*")
        ]
        return max((int(name) for name in names if name.isdecimal()), default=0)

    def check_graceful_stop(self):
        """Return the last step, which must be in the checkpoint."""
        step = max(self.list_steps())[0]
        assert self.find_checkpoint() == step, (self.find_checkpoint(), step)
        assert self.events("end")[-1]["exit_code"] == 75
        assert self.events("end")[-1]["has_progressed"]
        self.check_logs()
        return step

    def check_resumed_from(self, step):
        assert [row["step"] for row in self.events("resume")] == [step]

    def check_recovery(self):
        """The survivors of a failure have trained on."""
        assert not self.events("resume")

    def check_logs(self):
        for log in self.run_dir.glob("logs/*.log"):
            assert "Traceback" not in log.read_text(), log.read_text()

    def finish(self):
        (self.directory / "finish").touch()

    def check_result(self):
        """Every sample was trained once in each epoch."""
        self.check_logs()
        summary = json.loads((self.run_dir / "summary.json").read_text())
        counts = load_file(self.run_dir / "model.safetensors")["weight"]
        assert summary["exit_code"] == 0, summary
        assert set(counts.flat) == {summary["samples_used"] / counts.size}, (counts, summary)


class UneditedTraining(Training):
    script = "unedited.py"
    options = ("--resume-args={checkpoint}", "--resume-from=out/step-*/state.pt")
    time_limit_signal = "USR1"

    def until_training(self, workers):
        super().until_training(workers)
        until(self.find_checkpoint, "a checkpoint")

    def find_checkpoint(self):
        paths = self.directory.glob("out/step-*/state.pt")
        return max((int(path.parent.name.removeprefix("step-")) for path in paths), default=0)

    def check_resumed_from(self, step):
        assert (self.directory / "resumes").read_text().split()[-4:] == [str(step)] * 4

    def check_recovery(self):
        """Each restart had a checkpoint, and no doubt about it."""
        texts = [row["text"] for row in self.events("restart")]
        assert texts and all(
            text.endswith("state.pt.") and "with out/" in text for text in texts
        ), texts

    def check_result(self):
        import torch

        assert self.events("end")[-1]["exit_code"] == 0
        state = torch.load(self.directory / f"out/step-{self.find_checkpoint()}/state.pt")
        size = len(state["counts"])
        expected = torch.bincount(torch.arange(state["samples"]) % size, minlength=size)
        assert state["counts"].tolist() == expected.tolist()
        assert [size for step, size in self.list_steps() if step == 1] == [4] * 4


MODES = {"elastic": Training, "restart": UneditedTraining}
