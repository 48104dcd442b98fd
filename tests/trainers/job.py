"""A script's runs with and without the adapter."""

import json
import re
from collections import defaultdict
from pathlib import Path

from tests.whole_result.comparison import compare_exactly


class ScriptJob:
    """A subclass's script in the folder ``job``. In ``ddp`` it runs without the adapter, as under torchrun."""

    framework: str
    script: str

    def __init__(self, run, directory, options="", workers=2, script=None):
        self._run = run
        self._path = str(Path(__file__).with_name(script)) if script else self.script
        self.arguments = options.split()
        self.reference, self.directory = directory / "ddp", directory / "job"
        self.directory.mkdir()
        if workers:
            run("ddp", "--run-dir", "run", "--workers", str(workers), self._path, *self.arguments)

    def launch(self, *plan, workers="2", options=(), **expected):
        (self.directory / ".plan").write_text("\n".join(plan))
        resume = ["--resume"] if (self.directory / "run").exists() else []
        start = "--adapt", self.framework, "--run-dir", "run", "--workers", workers, *options
        output = self._run("job", *resume, *start, self._path, *self.arguments, **expected)
        assert all((self.directory / f".done {line}").exists() for line in plan), output
        return output

    def compare(self):
        ignored = ["run", "run/*", "output.txt", ".*"]
        comparison = compare_exactly(self.reference, self.directory, ignore=ignored)
        assert {"events.csv", "out/notes-1.json"} <= set(comparison.compared)
        return comparison

    def assert_is_undisturbed(self):
        comparison = self.compare()
        assert not comparison.differences, comparison.format_report()

    def assert_has_same_steps(self):
        expected, actual = map(read_steps, (self.reference, self.directory))
        assert actual == expected and len(expected) >= 16


def read_steps(directory):
    """Return each step's rates and samples. A step that was tried twice adds nothing to them."""
    steps = defaultdict(lambda: (set(), set()))
    for step, rate, numbers in map(json.loads, (directory / ".samples").read_text().splitlines()):
        steps[step][0].add(rate)
        steps[step][1].update(numbers)
    return dict(steps)


def list_resumed_steps(output):
    return [int(step) for step in re.findall(r"Resumed from step (\d+)", output)]


def list_restarts(directory):
    events = map(json.loads, (directory / "run/events.jsonl").read_text().splitlines())
    return [event for event in events if event["kind"] == "attempt_end"]
