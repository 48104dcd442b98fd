"""What stands in a fingerprint for the methods that Python adds to a class.

Their closures differ between versions of Python, and some hold line numbers and docstrings. The
values here are those of Python 3.11, with which stored studies were hashed. Never change them.
"""

from __future__ import annotations

import dataclasses
import inspect
from dataclasses import dataclass
from functools import cache
from types import FunctionType

# Python 3.11 has none of these.
_LATER_METHODS = ("__annotate__", "__annotate_func__", "__replace__")


@dataclass(frozen=True, eq=False)
class GeneratedCode:
    """Code that is described by one fixed line."""

    line: str


@dataclass(frozen=True, eq=False)
class ClassWithoutSlots:
    """The class from which ``dataclass(slots=True)`` has made ``kind``. It is described as ``kind`` is."""

    kind: type


_FROZEN_ERROR = GeneratedCode("class FrozenInstanceError(AttributeError): pass")


def list_members(kind: type) -> list[object]:
    """Return the members of a class whose names and closures count in its fingerprint."""
    omitted = set[str](_LATER_METHODS)
    if _has_generated(kind, "__repr__"):
        omitted.add("__repr__")
    return [member for name, member in vars(kind).items() if name not in omitted]


def is_generated(function: FunctionType) -> bool:
    """Whether ``dataclass`` or ``namedtuple`` has compiled a function from text."""
    return inspect.unwrap(function).__code__.co_filename == "<string>"


@cache  # A fingerprint describes each object once, so these must keep their identity.
def describe_closures(kind: type) -> dict[str, object]:
    """Return the values in the closures of a dataclass's generated methods."""
    if "__dataclass_params__" not in vars(kind):
        return {}
    options = vars(kind)["__dataclass_params__"]
    values: dict[str, object] = {}
    if _has_generated(kind, "__init__"):
        for field in dataclasses.fields(kind):
            name = f"_dflt_{field.name}"
            if field.default_factory is not dataclasses.MISSING:
                values[name] = field.default_factory
            elif options.slots and not field.init and field.default is not dataclasses.MISSING:
                values[name] = field.default
            if options.frozen and (field.init or name in values):
                values["__dataclass_builtins_object__"] = object
    if _has_generated(kind, "__repr__"):
        line = f"{kind.__module__}.__create_fn__.<locals>.__repr__"
        values["user_function"] = GeneratedCode(line)
    if options.frozen:
        values["FrozenInstanceError"] = _FROZEN_ERROR
        if options.slots:
            values["cls"] = ClassWithoutSlots(kind)
    return values


def _has_generated(kind: type, name: str) -> bool:
    method = vars(kind).get(name)
    return inspect.isfunction(method) and is_generated(method)
