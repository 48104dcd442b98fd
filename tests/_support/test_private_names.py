"""The list of other libraries' private names is complete, and each one is missed when it is renamed."""

import contextlib
import importlib
import inspect
import pkgutil
import re
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import shoal
from shoal._support import file_events, private_names, torch_internals

pytestmark = pytest.mark.filterwarnings(
    "ignore:.(torch.jit.*|set_vital). is (deprecated|not supported)"
)

PACKAGE = Path(shoal.__file__).parent
# Importing Lightning under its other name would affect later tests.
DECLARED = [each for each in private_names.list_declared() if each.package != "pytorch_lightning"]
PRIVATE = r"_[A-Za-z]\w*"
CHECKED = set(re.findall(rf"\b{PRIVATE}", str([names.list_names() for names in DECLARED])))
LISTED = CHECKED | set(" ".join(private_names.UNCHECKED.values()).split())
# Keys and suffixes in shoal's own data.
OWN_STRINGS = {"_nonfinite", "_rebuilt", "_steps", "_total", "_step"}
OWN_STRINGS |= {"_internal_study_name", "_internal_trial_id", "_best_checkpoint_metric"}
OWN_STRINGS |= {"_has_tensor_output", "_has_eval_loss", "_in_memory", "_dflt_"}
# What precedes the private attributes of shoal's own objects that another module defines.
OWN_OBJECT = re.compile(
    r"(self|super\(\)|[Ff]leet|step|session|strategy|trainer|_loop|_worker_state)\.$"
)


def list_defined(source):
    assigned = re.findall(r"self\.(_\w+)(?=(?:, [\w.]+)*(?: =|:) )", source)
    declared = re.findall(r"\n *(?:def |class )(_\w+)|\n *(_\w+)(?::| =) ", source)
    assigned += re.findall(r" as self\.(_\w+)", source)
    return {*assigned, *map("".join, declared)}


def find_unlisted(source, defined_elsewhere=(), *, reads_strings=True):
    """Return the private attributes, imports and strings that are neither shoal's nor listed."""
    known = LISTED | list_defined(source)
    found = set()
    for match in re.finditer(rf'(?:\.|"|import )({PRIVATE})', source):
        name = match[1]
        if name in known or name.startswith("_shoal"):
            continue
        before = source[source.rfind("\n", 0, match.start()) + 1 : match.start(1)]
        if before.endswith('"'):
            is_own = not reads_strings or name in OWN_STRINGS or name in defined_elsewhere
        else:
            is_own = name in defined_elsewhere and OWN_OBJECT.search(before)
        if not (is_own or re.search(r"shoal[\w.]*(\.| import )$", before)):
            found.add(name)
    return found


def test_the_source_uses_no_unlisted_private_name():
    sources = {path: path.read_text() for path in PACKAGE.rglob("*.py")}
    del sources[Path(private_names.__file__)]
    everything = "\n".join(sources.values())
    defined = list_defined(everything)
    unlisted = [
        f"{name} in {path.relative_to(PACKAGE)}"
        for path, source in sources.items()
        # In a reproduction's results, an underscore marks a hidden column.
        for name in find_unlisted(source, defined, reads_strings="reproduce" not in path.parts)
    ]
    assert not unlisted, f"List {unlisted} in private_names.py, or above if they are shoal's."


@pytest.mark.parametrize(
    "line",
    [
        "metric._secret = 1",
        'getattr(loader, "_secret", None)',
        "from torch.nn import _secret",
        "from torch._secret import name",
        'sys.modules["wandb._secret"]',
        "super()._secret()",
    ],
)
def test_each_kind_of_use_is_found(line):
    assert find_unlisted(line) == {"_secret"}


@pytest.mark.slow
@pytest.mark.parametrize("module", ["accelerator", "collectives"])
def test_what_the_accelerator_overrides_or_assigns_in_its_base_class_is_listed(module):
    pytest.importorskip("accelerate")
    adapter = importlib.import_module(f"shoal.ports.accelerate.{module}")
    inherited = {
        f"{base.__name__}.{name}"
        for _, kind in inspect.getmembers(adapter, inspect.isclass)
        if kind.__module__ == adapter.__name__
        for name in set(re.findall(rf"(?:self\.|def )({PRIVATE})", inspect.getsource(kind)))
        - CHECKED
        for base in kind.__mro__
        if not base.__module__.startswith("shoal")
        and private_names.has_name(f"{base.__module__}:{base.__name__}", name)
    }
    assert not inherited


@contextlib.contextmanager
def renamed(place, name):
    """Rename an attribute on its owner, and in the code that the check reads."""
    read_code = private_names._read_code

    def rename_in(code):
        tables = {key: getattr(code, key) for key in ("co_names", "co_consts", "co_varnames")}
        changes = {
            key: tuple(f"{name}_renamed" if item == name else item for item in table)
            for key, table in tables.items()
            if name in table
        }
        return code.replace(**changes) if changes else code

    owner = pkgutil.resolve_name(place)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(private_names, "_checked", set())
        patch.setattr(private_names, "_read_code", lambda name: map(rename_in, read_code(name)))
        holders = [each for each in getattr(owner, "__mro__", [owner]) if name in vars(each)]
        if any(
            isinstance(each, type) and each.__module__.startswith("torch._C") for each in holders
        ):
            # A native class cannot be changed, so a copy takes its place.
            copy = SimpleNamespace(**dict.fromkeys(set(dir(owner)) - {name}))
            patch.setattr(place.replace(":", "."), copy)
        else:
            for holder in holders:
                patch.delattr(holder, name)
        yield


def read_report(use, caplog):
    caplog.clear()
    try:
        use()
    except shoal.UsageError as error:
        return str(error)
    return caplog.text


def mark(names):
    heavy = private_names.SHARDING, *private_names.READ_DIRECTLY
    is_light = names.package.partition(".")[0] == "torch" and names not in heavy
    return pytest.param(names, id=names.package, marks=() if is_light else pytest.mark.slow)


@pytest.mark.parametrize("names", [mark(names) for names in DECLARED])
def test_each_name_exists_and_is_reported_once_it_is_renamed(names, caplog):
    pytest.importorskip(names.package.partition(".")[0])
    assert names.list_missing() == []
    for place, name in names.list_names():
        with renamed(place, name):
            assert not private_names.has_name(place, name)
            if names not in private_names.READ_DIRECTLY:
                assert re.search(rf"\.{name},.*pip install", read_report(names.check, caplog))
                # An error repeats, and a warning does not.
                assert bool(read_report(names.check, caplog)) != bool(names.effect)


def test_a_renamed_module_or_class_is_missing_too():
    names = private_names.PrivateNames("torch", {"_gone:": "a", "nn:_Gone": "b"})
    assert names.list_missing() == ["torch._gone.a", "torch.nn._Gone.b"]


@pytest.mark.parametrize("place", ["broken:Trainer", ":Trainer"], ids=["module", "lazy"])
@pytest.mark.parametrize(
    ("source", "kind", "text"),
    [
        ("import a_missing_dependency", ModuleNotFoundError, "a_missing_dependency"),
        ("import json.removed", ModuleNotFoundError, "json.removed"),
        ("from json import removed", ImportError, "cannot import name 'removed'"),
        ("import json; json.removed", AttributeError, "has no attribute 'removed'"),
    ],
)
def test_a_broken_dependency_shows_its_own_error(tmp_path, monkeypatch, place, source, kind, text):
    package = tmp_path / f"library_{tmp_path.name}"
    package.mkdir()
    lazy = "def __getattr__(name):\n    from .broken import Trainer\n    return Trainer\n"
    (package / "__init__.py").write_text(lazy)
    (package / "broken.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(kind, match=text):
        private_names.PrivateNames(package.name, {place: "_step"}).check()


def test_a_library_that_is_not_installed_is_not_called_another_version():
    with pytest.raises(ModuleNotFoundError, match="an_absent_library"):
        private_names.PrivateNames("an_absent_library", {"trainer:Trainer": "_step"}).check()


def test_a_method_that_another_library_has_replaced_hides_no_name(monkeypatch):
    monkeypatch.setattr(torch.utils.data.DataLoader, "__init__", lambda self: None)
    monkeypatch.setattr(torch.utils.data.DataLoader, "__iter__", lambda self: None)
    assert private_names.LOADERS.list_missing() == []


def start_fleet():
    model = torch.nn.Linear(1, 1)
    shoal.init(model, torch.optim.SGD(model.parameters(), 0.1)).close()


def watch_files():
    listener = SimpleNamespace(before_change=lambda _: None, on_event=lambda *_: None)
    file_events.add_listener(listener)
    file_events.remove_listener(listener)


def protect_loaders():
    from shoal.launcher.worker.worker_main import protect_loader_processes

    protect_loader_processes(torch.utils.data)


def load_loader():
    from torchdata.stateful_dataloader import StatefulDataLoader

    from shoal.fleet.state.side_effects import loading

    loader = StatefulDataLoader(range(4))
    with loading():
        loader.load_state_dict({})


def merge_metric():
    from torchmetrics import MeanMetric

    from shoal.fleet.evaluation.metrics import MetricMerger

    MetricMerger(MeanMetric())


def import_accelerator():
    runpy.run_path(str(PACKAGE / "ports/accelerate/accelerator.py"))


USES = {
    private_names.TRAINING: start_fleet,
    private_names.SCHEDULERS: start_fleet,
    private_names.LOADERS: start_fleet,
    private_names.WITH_FALLBACKS: start_fleet,
    private_names.COMPILED_MODULES: lambda: torch_internals.compiled_module_of(None),
    private_names.DDP: lambda: torch_internals.ignored_by_ddp(None),
    private_names.LOADER_SIGNALS: protect_loaders,
    private_names.TORCH_WRITER: watch_files,
    private_names.SHARDING: torch_internals.find_fully_shard_module,
    private_names.STATEFUL_LOADER: load_loader,
    private_names.METRICS: merge_metric,
    private_names.ACCELERATE: import_accelerator,
}


@pytest.mark.parametrize("names", [mark(names) for names in USES])
def test_a_feature_reports_its_missing_name_when_it_is_used(names, caplog):
    pytest.importorskip(names.package.partition(".")[0])
    place, name = names.list_names()[-1]
    with renamed(place, name):
        assert f".{name}, which" in read_report(USES[names], caplog)
