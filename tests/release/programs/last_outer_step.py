"""Run ``train.py`` as releases up to 0.7 did: with the papers' settings, and a last outer step."""

import runpy
from pathlib import Path
from unittest import mock

if __name__ == "__main__":
    with (
        mock.patch("shoal.fleet.sync.rounds.driver.without_outer_step", lambda rule: rule),
        mock.patch("shoal.sync.periodic.choose_settings", return_value={}),
    ):
        runpy.run_path(str(Path(__file__).with_name("train.py")), run_name="__main__")
