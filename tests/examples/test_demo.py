"""The demo's event script fits the length of the run on either dataset."""

from pathlib import Path

import pytest

from shoal.control import event_script
from shoal.data import image_task

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.parametrize("samples_per_epoch", [len(image_task("digits").train[0]), 55_000])
def test_all_events_occur_during_training(samples_per_epoch, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    import demo

    events = event_script.load(EXAMPLES / "demo.toml")
    assert event_script.worker_counts(events, 1) == [1, 3, 4, 3, 2]
    trained = demo.count_epochs(samples_per_epoch) * samples_per_epoch
    positions = [event.at_samples for event in events]
    assert positions == sorted(positions)
    assert positions[0] > 0
    assert positions[-1] < 0.9 * trained
