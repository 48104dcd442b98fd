"""Studies survive library upgrades and refuse a changed workload."""

import importlib.util
import linecache
import sys
from dataclasses import replace

import pytest
import torch

from shoal.errors import UsageError
from shoal.study import GhostBatchNorm, Workload, cross_entropy
from shoal.study.design import draw_trials
from shoal.study.directory import StudyDirectory
from shoal.study.run import begin, open_study
from shoal.workloads.fingerprint import describe_code, versioned
from tests.study.test_run import spec

LIBRARY = """
import torch
class Layer(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x)
def make_factory(width):
    return lambda: Layer(4, width)
"""
UPGRADED = LIBRARY.replace("x)", "inputs)")


@pytest.fixture
def install(tmp_path, monkeypatch):
    def load(source, folder="site-packages"):
        path = tmp_path / folder / "some_layers.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text(source)
        linecache.clearcache()
        found = importlib.util.spec_from_file_location("some_layers", path)
        module = importlib.util.module_from_spec(found)
        monkeypatch.setitem(sys.modules, "some_layers", module)
        found.loader.exec_module(module)
        return module

    return load


def make_workload(library, width=3):
    data = torch.ones(256, 4), torch.zeros(256, dtype=torch.long)
    model = library.make_factory(width)
    return Workload(name="own", model=model, loss=cross_entropy, train=data, val=data)


@pytest.mark.parametrize(
    ("folder", "header", "is_hashed"),
    [
        ("site-packages", "", False),
        ("project", "", True),
        ("site-packages", "from shoal.study import Workload", True),
        ("site-packages", "import shoal.study", True),
    ],
)
def test_only_the_users_source_is_hashed(install, folder, header, is_hashed):
    before = make_workload(install(header + LIBRARY, folder)).fingerprint
    after = make_workload(install(header + UPGRADED, folder)).fingerprint
    assert (before != after) == is_hashed


def test_arguments_captured_by_installed_code_are_hashed(install):
    library = install(LIBRARY)
    assert describe_code(library.make_factory(3)) != describe_code(library.make_factory(4))


@pytest.mark.parametrize("name", ["digits_mlp", "new_component"])
def test_versioned_code_is_identified_by_version_and_settings(name):
    first = describe_code(versioned(name, version=1, width=1)(lambda: 1))
    assert first == describe_code(versioned(name, version=1, width=1)(lambda: 2 - 1))
    assert first != describe_code(versioned(name, version=2, width=1)(lambda: 1))
    assert first != describe_code(versioned(name, version=1, width=2)(lambda: 1))


def test_subclass_of_versioned_layer_is_hashed_by_source():
    class Scaled(GhostBatchNorm):
        factor = 17

    assert "factor = 17" in describe_code(Scaled)


def test_legacy_study_keeps_its_trials_across_a_library_upgrade(install, tmp_path):
    workload = make_workload(install(LIBRARY))
    assert workload.legacy_fingerprint != workload.fingerprint
    study = replace(spec(), workload=workload)
    old = replace(study, recorded_fingerprint=workload.legacy_fingerprint)
    directory = StudyDirectory(tmp_path / "study")
    directory.begin({"hash": old.hash, "confirm_seeds": 0, "spec": old.canonical()})
    key = old.searches()[0]

    for source in (LIBRARY, UPGRADED):
        library = install(source)
        with pytest.raises(UsageError, match="the workload's data"):
            begin(directory, replace(study, workload=make_workload(library, 4)), confirm_seeds=0)
        resumed = begin(directory, replace(study, workload=make_workload(library)), confirm_seeds=0)
        assert draw_trials(resumed, key, 0, 4) == draw_trials(old, key, 0, 4)
        assert directory.spec()["hash"] == old.hash
        assert open_study(directory.path)[1].matches_workload(make_workload(library))
