"""Decide what a stored state may name. Its author may be anyone who can write to the run's directory.

A state can use a class or function in three ways, and each has a predicate here:

- It fills an instance of the class with data (:func:`may_create`). No code of that class may run.
- It calls it (:func:`may_call`). Only constructors of values may be called.
- It hands it to the script as a value (:func:`may_refer`), and the script may call it later.

As in ``torch.load``, whatever the script has passed to ``torch.serialization.add_safe_globals`` is allowed.
"""

from __future__ import annotations

import enum
import functools
import inspect
import pkgutil
import sys
from collections.abc import Iterable
from types import BuiltinFunctionType, MemberDescriptorType, NoneType
from typing import Any

import numpy as np
import torch

from shoal._support.classes import find_global, is_routine, qualify
from shoal._support.torch_internals import list_default_safe_globals
from shoal.fleet.script.stack import is_project_module
from shoal.migrate.modules import find_module

# These add to torch's own list. No class here may call one of its arguments.
_VALUE_CONSTRUCTORS = {
    "argparse": "Namespace",
    "array": "array _array_reconstructor",
    "builtins": "bool bytes dict enumerate float frozenset int iter list object range reversed slice "
    "str tuple zip",
    "collections": "defaultdict deque",
    "datetime": "date datetime time timedelta timezone",
    "decimal": "Decimal",
    "fractions": "Fraction",
    "functools": "partial",
    "itertools": "chain count cycle islice product repeat",
    "numpy": "dtype ndarray",
    "numpy._core.multiarray": "_reconstruct scalar",
    "numpy._core.numeric": "_frombuffer",
    "numpy.ma.core": "MaskedArray _mareconstruct",
    "numpy.random": "MT19937 PCG64 PCG64DXSM Philox SFC64 SeedSequence",
    "numpy.random._pickle": "__bit_generator_ctor __generator_ctor __randomstate_ctor",
    "numpy.random.bit_generator": "__pyx_unpickle_SeedSequence",
    "pathlib": "PosixPath PurePosixPath PureWindowsPath WindowsPath",
    "random": "Random",
    "re": "_compile",
    "time": "struct_time",
    "torch": "Generator",
    "types": "SimpleNamespace",
    "uuid": "UUID",
    "zoneinfo": "ZoneInfo._unpickle",
}
# They count once the script has imported pandas. Each version has only some of them.
_TABLE_CONSTRUCTORS = {
    "pandas": "BooleanDtype Categorical CategoricalDtype CategoricalIndex DataFrame DatetimeIndex "
    "DatetimeTZDtype Index MultiIndex RangeIndex Series StringDtype",
    "pandas.arrays": "ArrowStringArray DatetimeArray StringArray TimedeltaArray",
    "pandas._libs.arrays": "__pyx_unpickle_NDArrayBacked",
    "pandas._libs.internals": "_unpickle_block",
    "pandas._libs.tslibs.timedeltas": "_timedelta_unpickle",
    "pandas._libs.tslibs.timestamps": "_unpickle_timestamp",
    "pandas.core.indexes.base": "_new_Index",
    "pandas.core.indexes.datetimes": "_new_DatetimeIndex",
    "pandas.core.internals.managers": "BlockManager SingleBlockManager",
    "pyarrow.lib": "_restore_array py_buffer type_for_alias",
}
_HARMLESS = (abs, len, max, min, pow, round, sum, NoneType, Any, Ellipsis)
_TORCH_COMPONENTS = ("torch.nn.modules.", "torch.optim.")
# Their methods only store what they are given. A named tuple's are in a module of its own.
_DATA_METHOD_MODULES = (*_TORCH_COMPONENTS, "dataclasses", "namedtuple_")


def _list_constructors() -> frozenset[Any]:
    return _find_constructors(has_pandas="pandas" in sys.modules)


@functools.cache
def _find_constructors(*, has_pandas: bool) -> frozenset[Any]:
    found = [*list_default_safe_globals().values()]
    found += map(pkgutil.resolve_name, _list_names(_VALUE_CONSTRUCTORS))
    if has_pandas:
        found += map(find_global, _list_names(_TABLE_CONSTRUCTORS))
    return frozenset(filter(_has_name, found))


def _list_names(table: dict[str, str]) -> list[str]:
    return [f"{module}:{name}" for module, names in table.items() for name in names.split()]


def list_added() -> dict[str, Any]:
    """Return the script's safe globals, by the dotted names that a pickle has for them."""
    return {
        each[1] if isinstance(each, tuple) else qualify(each).replace(":", "."): (
            each[0] if isinstance(each, tuple) else each
        )
        for each in torch.serialization.get_safe_globals()
    }


def find_imported(name: str) -> Any:
    """Return the object ``module:name``, or None. The name does not decide what is imported."""
    module, _, path = name.partition(":")
    if (found := find_global(name)) is not None:
        return found
    _list_constructors()  # The script need not have imported their modules.
    # NumPy 1 and Python 3.13 had other module names.
    present = module.replace("numpy.core", "numpy._core").removesuffix("._local")
    found = find_global(f"{find_module(present)}:{path}")
    return list_added().get(f"{module}.{path}") if found is None else found


def _has_name(value: object) -> bool:
    return isinstance(value, type) or is_routine(value)


def is_constructor(value: Any) -> bool:
    """Whether it builds a standard value, or the script has declared it safe."""
    is_standard = _has_name(value) and value in _list_constructors()
    return is_standard or _is_added(value)


def _is_added(value: object) -> bool:
    return any(value is each for each in list_added().values())


def runs_no_own_code(kind: type, *methods: str) -> bool:
    """Whether a class lacks these methods, or inherits them from classes that only store data."""
    for name in methods:
        owner = next((base for base in kind.__mro__ if name in vars(base)), object)
        if owner in (object, torch.Tensor.__base__):
            continue
        module = str(getattr(getattr(owner, name), "__module__", ""))
        if not (module.startswith(_DATA_METHOD_MODULES) or is_constructor(owner)):
            return is_constructor(kind)
    return True


def may_create(kind: object) -> bool:
    """Whether an instance may be made without ``__init__``, and given a state."""
    return isinstance(kind, type) and runs_no_own_code(kind, "__new__", "__setstate__", "__del__")


def may_call(function: Any) -> bool:
    if is_constructor(function):
        return True
    has_usual_call = type(function).__call__ is type.__call__
    return has_usual_call and may_create(function) and runs_no_own_code(function, "__init__")


def may_refer(value: Any) -> bool:
    """Whether the script may get it as a value: its own code, torch's components and arithmetic."""
    if _is_added(value) or any(value is each for each in _HARMLESS):
        return True
    if inspect.ismethod(value):
        return is_routine(value.__func__) and may_refer(value.__func__)
    if not _has_name(value):
        constants = (torch.dtype, torch.layout, torch.memory_format, torch.qscheme)
        return isinstance(value, (*constants, np.ufunc, enum.Enum))
    module = str(getattr(value, "__module__", ""))
    if module == "math" or is_project_module(module):
        return True
    if isinstance(value, type):
        is_inert = issubclass(value, np.generic | enum.Enum) and value is not enum.Enum
        return is_inert or module.startswith(_TORCH_COMPONENTS) or is_constructor(value)
    is_torch = module.startswith("torch") and (
        isinstance(value, BuiltinFunctionType) or module == "torch.nn.functional"
    )
    return is_torch and value in torch.overrides.get_testing_overrides()


def restore_state(value: Any, state: Any) -> None:
    """Give the result of ``__getstate__`` to a new instance, whose class has passed :func:`may_create`.

    Unlike pickle, it looks up no method in the instance, whose attributes come from the state.
    """
    kind = type(value)
    if state is not None and hasattr(kind, "__setstate__"):
        kind.__setstate__(value, state)
        return
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    if attributes:
        vars(value).update(dict.items(attributes))
    for name, item in dict.items(slots):
        if isinstance(slot := getattr(kind, name, None), MemberDescriptorType):
            slot.__set__(value, item)
        else:
            vars(value)[name] = item


def advise_trust(names: Iterable[str]) -> str:
    """Return the advice for a refusal of classes and functions, given as ``module:name``."""
    listed = (name.removeprefix("__main__:").removeprefix("builtins:") for name in names)
    return (
        "If you trust this run's files, call "
        f"torch.serialization.add_safe_globals([{', '.join(listed).replace(':', '.')}]) before "
        "shoal.init."
    )
