"""What a library does to its own settings gets no warning, and the script's state beside it does."""

import importlib
import sys
from functools import partial

import pytest
import torch

from tests.fleet.variables.test_variables import reported, run_steps, start
from tests.printed import list_warnings

LIBRARY = """
import enum
from functools import partial

from torch import nn

calls = 0
Mode = enum.Enum("Mode", "INFERENCE TRAINING")


class Layer(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self._mode = Mode.INFERENCE
        self._hooks = []
        self._is_ready = False
        self._center = None
        self.activation = abs
        self._function = partial(print)

    def enable(self):
        global calls
        calls += 1
        self._mode = Mode.TRAINING
        self._function = partial(print)
        self._hook = self.register_forward_hook(lambda *_: None)
        self._hooks.append(self._hook)

    def initialize(self):
        self._is_ready = True
        self._center = self.weight.detach().clone()
"""


@pytest.fixture(params=["site-packages", "target"])
def library(request, tmp_path, monkeypatch):
    """A package as pip leaves it, under a name that no other test has used."""
    directory, name = tmp_path / request.param, f"library_{tmp_path.name}_{request.param[0]}"
    (directory / name).mkdir(parents=True)
    (directory / name / "__init__.py").write_text(LIBRARY)
    (directory / f"{name}-1.0.dist-info").mkdir()
    (directory / f"{name}-1.0.dist-info" / "RECORD").write_text(f"{name}/__init__.py,,\n")
    monkeypatch.syspath_prepend(directory)
    yield importlib.import_module(name)
    del sys.modules[name]


@pytest.mark.parametrize("is_subclass", [False, True])
def test_a_librarys_settings_and_globals_get_no_warning(library, is_subclass, tmp_path, caplog):
    class Own(library.Layer):
        pass

    model, _, fleet = start(Own if is_subclass else library.Layer, run_dir=tmp_path / "run")
    run_steps(fleet, model, model.enable)
    assert library.calls == 4
    assert list_warnings(caplog) == []


def test_state_in_a_librarys_module_is_still_reported(library, tmp_path, caplog):
    model, _, fleet = start(library.Layer, run_dir=tmp_path / "run")

    def change():
        model.enable()
        model.initialize()
        model.activation = partial(torch.relu)
        model._own_function = partial(torch.relu)

    run_steps(fleet, model, change)
    names = ["_center", "_is_ready", "_own_function", "activation"]
    assert sorted(reported(caplog)) == [f"model.{name}" for name in names]


def test_a_project_beside_installed_packages_is_the_scripts_own(tmp_path, monkeypatch, caplog):
    (tmp_path / "own_project.py").write_text(LIBRARY)
    (tmp_path / "other-1.0.dist-info").mkdir()
    (tmp_path / "other-1.0.dist-info" / "RECORD").write_text("other/__init__.py,,\n")
    monkeypatch.syspath_prepend(tmp_path)
    project = importlib.import_module("own_project")
    try:
        model, _, fleet = start(project.Layer, run_dir=tmp_path / "run")
        run_steps(fleet, model, model.enable)
    finally:
        del sys.modules["own_project"]
    assert {"own_project.calls", "model._hook", "model._function"} <= set(reported(caplog))
