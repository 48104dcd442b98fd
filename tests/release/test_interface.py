"""Every import, call and command line that a release accepted is still accepted."""

import importlib
import inspect
import json
import pkgutil
import sys

import pytest

from shoal._released import MOVED, find_present_path
from tests.release.interface import describe_commands, describe_signature
from tests.release.scenarios import FIXTURES

RELEASES = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"]
APIS = {release: json.loads((FIXTURES / release / "api.json").read_text()) for release in RELEASES}
CORRECTED = {
    # The old default ignored the script's own seed. Stored runs keep their seed.
    "shoal:init: the default of seed changed from 0 to None",
    # The old default admitted a faulty worker if the loss was small.
    "shoal.sync:LeaderGated: the default of margin changed from 0.5 to None",
}
MODULES = [
    pytest.param(release, module, marks=[pytest.mark.slow] * ("integrations" in module))
    for release, api in APIS.items()
    for module in sorted({name.partition(":")[0] for name in api})
]


def find_signature_breaks(released, current):
    by_name = {name: (index, kind, default) for index, (name, kind, default) in enumerate(current)}
    for index, (name, kind, default) in enumerate(released):
        if kind.startswith("VAR_"):
            if kind not in [parameter[1] for parameter in current]:
                yield f"*{name} was removed"
        elif name not in by_name:
            yield f"{name} was removed"
        else:
            new_index, new_kind, new_default = by_name.pop(name)
            if new_kind not in (kind, "POSITIONAL_OR_KEYWORD"):
                yield f"{name} became {new_kind}"
            if kind != "KEYWORD_ONLY" and new_index != index:
                yield f"{name} moved"
            if default not in (None, new_default):
                yield f"the default of {name} changed from {default} to {new_default}"
    for name, (_, kind, default) in by_name.items():
        if default is None and not kind.startswith("VAR_"):
            yield f"{name} is new and required"


@pytest.mark.parametrize(("release", "module"), MODULES)
def test_public_names_and_signatures(release, module):
    breaks = []
    for name, released in APIS[release].items():
        if not name.startswith(f"{module}:"):
            continue
        try:
            value = pkgutil.resolve_name(name)
        except AttributeError:
            breaks.append(f"{name} was removed")
            continue
        if released is not None:
            found = find_signature_breaks(released, describe_signature(value))
            breaks += [f"{name}: {text}" for text in found]
    assert not set(breaks) - CORRECTED, "\n".join(breaks)


@pytest.mark.parametrize("release", RELEASES)
def test_command_line_options_and_defaults(release):
    released = json.loads((FIXTURES / release / "cli.json").read_text())
    current = describe_commands()
    assert not released.keys() - current.keys()
    defaults = {name: default for name, default in released.items() if default is not None}
    assert {name: current[name] for name in defaults} == defaults


def test_names_for_custom_worlds():
    from shoal.world.contract import Meeting, MeetingWorld, Membership

    assert {"meet", "adjourn", "settle"} <= set(dir(MeetingWorld))
    membership = Membership(names=("w0",), ranks=(0,), token="t")
    assert Meeting(membership=membership, notes={"w0": {}}).leaving == frozenset()


@pytest.mark.parametrize(
    "name", [*MOVED, "shoal.study.engines.contract", "shoal.study.recipes.config"]
)
def test_a_released_path_holds_the_present_objects(name):
    released = importlib.import_module(name)
    present = importlib.import_module(find_present_path(name))
    names = [key for key in vars(present) if not key.startswith("__") and key in vars(released)]
    assert names or hasattr(present, "__path__")
    is_module = inspect.ismodule  # A released package's modules are forwarded one by one.
    differing = [key for key in names if getattr(released, key) is not getattr(present, key)]
    assert all(is_module(getattr(present, key)) for key in differing)


def test_a_leftover_directory_does_not_hide_a_released_path(tmp_path, monkeypatch):
    (tmp_path / "recipes" / "__pycache__").mkdir(parents=True)
    study = importlib.import_module("shoal.study")
    monkeypatch.setattr(study, "__path__", [*study.__path__, str(tmp_path)])
    monkeypatch.delitem(sys.modules, "shoal.study.recipes", raising=False)
    released = importlib.import_module("shoal.study.recipes")
    assert released.workload is importlib.import_module("shoal.recipes").workload


def test_a_module_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"shoal\.study\.engines\.missing"):
        importlib.import_module("shoal.study.engines.missing")


def test_a_recipe_keeps_the_method_that_released_demos_call():
    recipe = pkgutil.resolve_name("shoal.study.recipes.config:Recipe")
    assert recipe.override is recipe.with_settings
