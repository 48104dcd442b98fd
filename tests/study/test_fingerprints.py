"""Studies survive library upgrades and refuse a changed workload."""

import hashlib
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
from shoal.study.workloads.fingerprint import describe_code, versioned
from tests.study import kinds_of_classes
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
    assert workload.compute_fingerprint(by_source=True) != workload.fingerprint
    study = replace(spec(), workload=workload)
    old = replace(study, recorded_fingerprint=workload.compute_fingerprint(by_source=True))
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


CONFIGURED = """
import argparse, dataclasses, enum, numpy, torch
@dataclasses.dataclass(slots=True)
class Config:
    value: float
class Plain:
    def __init__(self, value):
        self.value = value
    def method(self, output, target):
        return output * self.value
config = {}
def uses_global(output, target):
    return output * config.value
def uses_default(output, target, value=config.value):
    return output * value
method = Plain(config.value).method
"""


@pytest.mark.parametrize("loss", ["uses_global", "uses_default", "method"])
@pytest.mark.parametrize(
    "config",
    [
        "Config({})",
        "Plain(numpy.array({}))",
        "argparse.Namespace(value={})",
        "enum.Enum('E', dict(a={})).a",
    ],
)
def test_changed_config_is_noticed(install, config, loss):
    first, same, changed = (
        describe_code(getattr(install(CONFIGURED.format(config.format(value)), "project"), loss))
        for value in ("0.0", "0.00", "0.300")
    )
    assert first == same != changed


class Noisy:
    def __init__(self, generator=None, scale=1):
        self.generator, self.scale = generator, scale

    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.randn(4, generator=self.generator) * self.scale, index % 3


@pytest.mark.parametrize("has_generator", [False, True])
def test_study_that_began_with_its_data_read_once_resumes_that_way(
    install, tmp_path, has_generator
):
    base = make_workload(install(LIBRARY))

    def make_dataset():
        torch.manual_seed(0)
        return Noisy(torch.Generator().manual_seed(1) if has_generator else None)

    data = make_dataset()
    frozen = replace(base, train=[data[index] for index in range(64)])
    old = replace(
        spec(), workload=frozen, recorded_fingerprint=frozen.compute_fingerprint(by_source=True)
    )
    directory = StudyDirectory(tmp_path / "study")
    directory.begin({"hash": old.hash, "confirm_seeds": 0, "spec": old.canonical()})
    for _ in range(2):
        study = replace(spec(), workload=replace(base, train=make_dataset()))
        resumed = begin(directory, study, confirm_seeds=0)
        assert study.resolved.is_lazy and resumed.hash == old.hash
        assert torch.equal(resumed.resolved.train[0], frozen.train[0])


def test_changed_augmentation_is_refused(install, tmp_path):
    base, directory = make_workload(install(LIBRARY)), StudyDirectory(tmp_path / "study")
    first, same, changed = (spec(workload=replace(base, train=Noisy(scale=s))) for s in (1, 1, 2))
    begin(directory, first, confirm_seeds=0)
    assert begin(directory, same, confirm_seeds=0).resolved.is_lazy
    with pytest.raises(UsageError, match="the workload's data"):
        begin(directory, changed, confirm_seeds=0)


# As shoal 0.7.0 described them on Python 3.11.
RELEASED_DIGESTS = {
    "Kind": "eaf9424969c82296",
    "Config": "10a477b265b988e6",
    "OwnRepr": "2e1d12e75174a01b",
    "Frozen": "96962dc0f6ce7c6b",
    "FrozenSlots": "ad0b60fd0f7255a6",
    "Pair": "087ea37b68dd91df",
    "Options": "189813031a55dc0b",
    "Sized": "46f1f72bd3923eab",
    "Abstract": "f4a136c8fa03d9c3",
    "Net": "d5ff4756f8cb5d81",
    "make_all": "fcaa86d19c13fd3e",
}


@pytest.mark.parametrize("name", RELEASED_DIGESTS)
def test_a_class_is_described_alike_by_every_python(name):
    text = describe_code(getattr(kinds_of_classes, name))
    assert hashlib.sha256(text.encode()).hexdigest()[:16] == RELEASED_DIGESTS[name]


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations add no method to a class")
def test_a_study_that_a_release_began_on_this_python_resumes(monkeypatch):
    data = torch.ones(256, 2), torch.zeros(256, dtype=torch.long)

    class Model(torch.nn.Linear):
        size: int

    workload = Workload(
        name="own", model=lambda: Model(2, 2), loss=cross_entropy, train=data, val=data
    )
    with monkeypatch.context() as released:
        released.setattr(
            "shoal.study.workloads.generated_methods.list_members", lambda k: vars(k).values()
        )
        recorded = replace(workload).fingerprint
    assert recorded not in (workload.fingerprint, workload.compute_fingerprint(by_source=True))
    study = replace(spec(), workload=workload, recorded_fingerprint=recorded)
    assert study.matches_workload(workload)
    assert not study.matches_workload(replace(workload, name="other"))
