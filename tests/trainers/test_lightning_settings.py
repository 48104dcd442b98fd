"""A Lightning ``Trainer``'s devices and clocks, without a run."""

import time
from datetime import timedelta

import pytest
from lightning import pytorch as pl

from shoal.trainers.lightning import devices, state
from shoal.trainers.objects import ScriptObjects

ALL = {"strategy": "ddp", "devices": "auto", "num_nodes": 1}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, {}),
        ({"devices": 1}, {"devices": 1}),
        ({"devices": [1]}, {"devices": [1]}),
        ({"devices": 4}, {"devices": 4}),
        ({"devices": "4,5,6,7"}, {"devices": "4,5,6,7"}),
        ({"devices": 8}, ALL),
        ({"devices": 1, "strategy": "ddp"}, ALL),
        ({"devices": [0, 1]}, ALL),
        ({"devices": "0,1"}, ALL),
        ({"devices": 4, "num_nodes": 2}, ALL),
    ],
)
def test_each_of_four_workers_gets_a_device_of_its_own(monkeypatch, options, expected):
    monkeypatch.setenv("WORLD_SIZE", "4")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    assert devices.choose_options(options) == expected


def test_the_time_since_a_timed_save_goes_on(tmp_path):
    def create():
        saver = pl.callbacks.ModelCheckpoint(tmp_path, train_time_interval=timedelta(hours=1))
        return pl.Trainer(accelerator="cpu", logger=False, callbacks=[saver])

    old, new, objects = create(), create(), ScriptObjects({})
    old.checkpoint_callback._last_time_checked = time.monotonic() - 3000
    state.write_settings(new, pl, objects, state.read_settings(old, pl, objects))
    assert time.monotonic() - new.checkpoint_callback._last_time_checked >= 3000
