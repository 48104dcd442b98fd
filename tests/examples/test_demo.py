"""The demo's script fits what it trains on, whichever data set is there."""

from pathlib import Path

import pytest

from shoal.control import event_script
from shoal.data import image_task

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.parametrize("samples_per_epoch", [len(image_task("digits").train[0]), 55_000])
def test_workers_come_and_go_while_the_demo_trains(samples_per_epoch, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    import demo

    events = event_script.load(EXAMPLES / "demo.toml")
    assert event_script.worker_counts(events, 1) == [1, 3, 4, 3, 2]
    trained = demo.epochs_of(samples_per_epoch) * samples_per_epoch
    marks = [event.at_samples for event in events]
    assert marks == sorted(marks)
    assert marks[0] > 0
    assert marks[-1] < 0.9 * trained
