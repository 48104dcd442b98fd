"""A fork server learns the imports that follow other code, unless that code has influenced them."""

import py_compile
import sys
from pathlib import Path

import pytest

import shoal
from shoal.launcher.forking.client import FORK_VARIABLE
from shoal.launcher.forking.late_imports import MIN_MODULES
from tests.launcher.supervised import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="Only Linux forks workers."),
]

SCRIPT = """
import os, random, sys, base
from shoal._support.setup_end import end_setup

def main():
    print("large" in sys.modules)
    {before}
    import large
    print(large.read(), random.random(), os.environ.get("SETTING"))
    end_setup()

main()
"""
BASE = "LEVEL = 0\ndef function(): return 'original'\nclass Parent: kind = 'original'"


def install(workers, before, library, modules=MIN_MODULES):
    parts = {f"large/part{number}": "" for number in range(modules)}
    imports = "".join(f"import {name.replace('/', '.')}\n" for name in parts)
    source = f"import base, ctypes, os, random\n{imports}{library}"
    workers.install({"base": BASE, "large/__init__": source, **parts})
    for folder in ("site-packages", "vendored"):
        workers.install({"twin": f"NAME = {folder!r}"}, folder)
    workers.install({"train": SCRIPT.format(before=before)}, ".")


def run(workers, rank, **variables):
    code, lines = workers.finish(*workers.start(rank, LOCAL_WORLD_SIZE="3", **variables))
    assert code == 0, lines
    return lines


def compare(workers):
    """Check a worker that starts after the report against a new interpreter."""
    assert run(workers, 1)[0] == "False"
    *notes, was_preloaded, result = run(workers, 2)
    assert run(workers, 2, **{FORK_VARIABLE: "0"}) == ["False", result]
    return was_preloaded == "True", " ".join(notes)


@pytest.mark.parametrize(
    ("before", "library"),
    [
        ("sys.path.append('.')", "read = base.function"),
        ("pass", "read = [random.random()].pop"),
        ("base.LEVEL = 1", "def read(): return base.LEVEL"),
        # As native code would, it reads the variable past os.environ.
        (
            "assert 'SETTING' not in os.environ; os.environ['SETTING'] = 'on'",
            "seen = [bool(ctypes.CDLL(None).getenv(b'SETTING'))]\nread = seen.pop",
        ),
    ],
)
@pytest.mark.ci_cases("pass-read = [random.random()].pop")
def test_a_later_worker_is_forked_with_the_imports_of_main(workers, before, library):
    install(workers, before, library)
    assert compare(workers) == (True, "")


@pytest.mark.parametrize(
    ("before", "library", "note"),
    [
        ("base.function = lambda: 'own'", "read = base.function", "other values"),
        (
            "base.Parent = type('Own', (), {'kind': 'own'})",
            "class Child(base.Parent): pass\ndef read(): return Child.kind",
            "other values",
        ),
        (
            "base.LEVEL = int(os.environ['LOCAL_RANK'])",
            "LEVEL = base.LEVEL\ndef read(): return LEVEL",
            "other values",
        ),
        ("os.environ['SETTING'] = 'on'", "read = [os.getenv('SETTING')].pop", "reads SETTING"),
        (
            "if os.environ['LOCAL_RANK'] == '2': os.environ['SETTING'] = 'on'",
            "read = [os.getenv('SETTING')].pop",
            "reads SETTING",
        ),
        ("base.LEVEL = 1 / 3", "LEVEL = base.LEVEL / 1\ndef read(): return LEVEL", "other values"),
        (
            "sys.path.insert(0, os.path.abspath('vendored')); import twin",
            "import twin\ndef read(): return twin.NAME",
            "twin other values",
        ),
        ("random.seed(3)", "read = [random.random()].pop", "random generator"),
        ("pass", "read = [os.environ['LOCAL_RANK']].pop", "reads LOCAL_RANK"),
    ],
)
def test_an_import_that_depends_on_the_script_is_left_to_the_workers(
    workers, before, library, note
):
    install(workers, before, library)
    was_preloaded, notes = compare(workers)
    assert not was_preloaded and note in notes


def test_a_variable_that_only_a_later_worker_sets_gives_a_warning(workers):
    before = "if os.environ['LOCAL_RANK'] == '2': os.environ['setting'.upper()] = 'on'"
    install(workers, before, "read = [os.getenv('SETTING')].pop")
    run(workers, 1)
    assert run(workers, 2)[1].startswith("shoal warning: SETTING is set after")


@pytest.mark.release_check
def test_the_imports_before_a_compiled_step_are_learned(workers):
    script = """
        import sys
        print("torch" in sys.modules)
        import torch
        torch.compile(torch.nn.Linear(2, 2), backend="aot_eager")(torch.ones(2)).sum().backward()
        """
    workers.install({"train": script}, ".")
    assert [run(workers, rank) for rank in (1, 2)] == [["False"], ["True"]]


def test_a_small_library_is_not_worth_preloading(workers):
    install(workers, "pass", "read = [os.environ['LOCAL_RANK']].pop", modules=3)
    assert compare(workers) == (False, "")


def test_the_server_imports_before_a_worker_is_needed(workers):
    install(workers, "pass", "read = base.function\nos.mkdir(f'imported-{os.getpid()}')")
    run(workers, 1)
    until(lambda: len(list(Path().glob("imported-*"))) == 2, "the server's import")


@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_every_module_that_a_script_may_import_can_be_preloaded(workers):
    root = Path(shoal.__file__).parent
    paths = [*root.glob("*/__init__.py"), *root.glob("integrations/**/*.py"), root / "errors.py"]
    modules = [".".join(path.relative_to(root.parent).with_suffix("").parts) for path in paths]
    names = sorted(["shoal", *(module.removesuffix(".__init__") for module in modules)])
    script = "".join(f"from {name} import *\n" for name in names)
    workers.install({"train": f"{script}import witness\nwitness.report()"}, ".")
    assert run(workers, 1, SHOAL_ADDS_ARGUMENTS="1")[-1] == "preloaded: True"


# As a CUDA build does, it imports another library and its own modules before it can be called.
UNFINISHED_TORCH = """
import os
is_ready = False
def call(*_):
    if not is_ready:
        os._exit(11)
manual_seed = initial_seed = get_rng_state = call
import witness, torch.distributed.distributed_c10d
is_ready = True
"""
C10D = """
from torch import call
def __getattr__(name):
    if name != "init_process_group":
        raise AttributeError(name)
    call()
    return call
"""


@pytest.mark.parametrize("is_compiled", [False, True])
def test_no_hook_calls_torch_during_its_import(workers, is_compiled):
    modules = {
        "torch/__init__": UNFINISHED_TORCH,
        "torch/distributed/__init__": "",
        "torch/distributed/distributed_c10d": C10D,
    }
    workers.install(modules, "elsewhere")
    if is_compiled:  # The recorder cannot enclose such an import, as it cannot another thread's.
        source = Path("elsewhere/torch/__init__.py")
        py_compile.compile(source, source.with_suffix(".pyc"))
        source.unlink()
    script = "import sys\nsys.path.insert(0, 'elsewhere')\nimport torch\nprint(torch.is_ready)"
    workers.install({"train": script}, ".")
    assert run(workers, 1) == ["True"]
