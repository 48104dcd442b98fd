"""A run of ``options_script.py``, and what it has noted."""

import json
from collections import Counter
from pathlib import Path

from tests.trainers.job import ScriptJob

SAMPLES, EPOCHS, RATE = 48, 3, 0.05
FRAMEWORKS = ["transformers", "lightning"]


class OptionsJob(ScriptJob):
    script = str(Path(__file__).with_name("options_script.py"))

    def __init__(self, run, directory, framework, options=""):
        self.framework = framework
        super().__init__(run, directory, f"{framework} {options}", workers=0)

    def read(self, name):
        return list(map(json.loads, (self.directory / name).read_text().splitlines()))

    def list_updates(self):
        """Return each step's rows by rank, from the last attempt that has taken it."""
        steps = {}
        for row in self.read(".updates"):
            attempts = steps.setdefault(row["step"], {})
            attempts.setdefault(row["TORCHELASTIC_RESTART_COUNT"], {})[row["RANK"]] = row
        assert sorted(steps) == list(range(len(steps)))
        return [steps[step][max(steps[step])] for step in sorted(steps)]

    def list_batches(self):
        return [
            [number for row in ranks.values() for number in row["numbers"]]
            for ranks in self.list_updates()
        ]

    def list_rates(self):
        """Return those that the optimizer has applied, which the framework must have logged."""
        rates = [ranks[0]["rate"] for ranks in self.list_updates()]
        assert json.loads((self.directory / "out/logged.json").read_text()) == rates
        return rates

    def assert_trains_each_sample_once_per_epoch(self):
        counts = Counter(number for batch in self.list_batches() for number in set(batch))
        assert counts == dict.fromkeys(range(SAMPLES), EPOCHS)

    def list_events(self, kind):
        return [event for event in self.read("run/events.jsonl") if event["kind"] == kind]
