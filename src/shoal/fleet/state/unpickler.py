"""Read pickles and the files of ``torch.save`` without running code that they name.

``torch.load(weights_only=True)`` reads neither a pickle of a later protocol than 2,
nor a ``deque``, a ``defaultdict`` or a plain object. :mod:`.safe_globals` has the rules that apply here.
"""

from __future__ import annotations

import enum
import inspect
import io
import pickle
import sys
import weakref
import zipfile
from collections import OrderedDict, deque
from collections.abc import Callable
from pathlib import Path
from types import CodeType, FrameType, SimpleNamespace
from typing import IO, Any, ClassVar, NoReturn

import torch

from shoal._support.classes import is_routine, qualify
from shoal.fleet.script.stack import is_project_module
from shoal.fleet.state.safe_globals import (
    advise_trust,
    find_imported,
    is_constructor,
    may_call,
    may_create,
    may_refer,
    restore_state,
)

# Protocol 2 has Python 2's names.
_BUILTINS = {"__builtin__": "builtins", "copy_reg": "copyreg"}
_RENAMED_BUILTINS = {"long": "int", "unicode": "str", "xrange": "range"}


class UnsafeGlobalError(pickle.UnpicklingError):
    """A pickle needs code that the script has not allowed. ``name`` is ``module:name``."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"Loading it would use {name.replace(':', '.')}, which can run code. "
            f"{advise_trust([name])}"
        )
        self.name = name


class MissingGlobalError(pickle.UnpicklingError):
    """A pickle names something that this process has not imported."""

    def __init__(self, name: str) -> None:
        module, _, path = name.partition(":")
        super().__init__(
            f"It needs {path} of module {module}. Define that at the top level of the module, and "
            "import the module before shoal.init."
        )


class _Withheld:
    """Stands for a global that a pickle may build values with, but that must not become a value itself."""

    def __init__(self, name: str, found: Any) -> None:
        self.name = name
        self.found = found


def _reveal(value: Any) -> Any:
    return value.found if type(value) is _Withheld else value


def _refuse(value: Any) -> NoReturn:
    raise UnsafeGlobalError(value.name if type(value) is _Withheld else qualify(value))


def _load_storage(data: bytes) -> Any:
    return torch.load(io.BytesIO(data), weights_only=True)


# The compiled unpickler has a hook only for names, and cannot tell the creation of an object from a call.
_Base: Any = pickle._Unpickler  # pyright: ignore[reportPrivateUsage]


class SafeUnpickler(_Base):
    """Checks each instruction that can call something.

    Raises:
        pickle.UnpicklingError: From :meth:`load`, if the pickle is not allowed.
    """

    def __init__(self, file: IO[bytes], **options: Any) -> None:
        super().__init__(file, **options)
        self._withheld: weakref.WeakSet[_Withheld] = weakref.WeakSet()
        self._watched: dict[CodeType, Any] = {}

    def load(self) -> Any:
        tracer = sys.gettrace()
        try:
            value = super().load()
        finally:
            if self._watched:
                sys.settrace(tracer)
        self.memo.clear()
        for each in self._withheld:  # Only the value can still hold one.
            _refuse(each)
        return value

    def find_class(self, module: str, name: str) -> Any:
        if module in _BUILTINS:
            module, name = _BUILTINS[module], _RENAMED_BUILTINS.get(name, name)
        if (found := find_imported(f"{module}:{name}")) is None:
            raise MissingGlobalError(f"{module}:{name}")
        return self._admit(f"{module}:{name}", found)

    def _admit(self, name: str, found: Any) -> Any:
        if may_refer(found):
            self._watch(found)
            return found
        self._withheld.add(withheld := _Withheld(name, found))
        return withheld

    def _watch(self, found: Any) -> None:
        """Keep the script's own function or class from being called through a value that holds it.

        A standard constructor would do that if it read an item of a ``defaultdict``, for example.
        """
        if not is_project_module(str(getattr(found, "__module__", ""))) or is_constructor(found):
            return
        is_class = isinstance(found, type)
        for function in (found.__new__, found.__init__, found.__call__) if is_class else [found]:
            if hasattr(function, "__code__") and is_project_module(str(function.__module__)):
                self._watched[function.__code__] = found
                sys.settrace(self._refuse_watched)

    def _refuse_watched(self, frame: FrameType, *_: object) -> None:
        if frame.f_code not in self._watched or frame.f_back is None:
            return
        # A caller in the script is one that the script has declared safe.
        if not is_project_module(frame.f_back.f_globals.get("__name__", "")):
            _refuse(self._watched[frame.f_code])

    def _call(self, named: Any, arguments: tuple[Any, ...]) -> Any:
        if type(arguments) is not tuple:
            raise pickle.UnpicklingError("The arguments of a call are no tuple.")
        function = _reveal(named)
        if function is getattr:
            return self._read_member(*arguments)
        if function is type and arguments == (None,):
            return type(None)
        if isinstance(function, enum.EnumType):
            return function(arguments[0])
        if is_routine(function) and qualify(function) == "torch.storage:_load_from_bytes":
            return _load_storage(*arguments)  # torch's own function would trust them.
        if not may_call(function):
            _refuse(named)
        if isinstance(function, type):  # It may keep an argument, as a defaultdict does.
            for each in arguments:
                if type(each) is _Withheld:
                    _refuse(each)
            return function(*arguments)
        # A function may call its arguments, as NumPy's and torch's do.
        for each in arguments:
            if callable(_reveal(each)) and not may_call(_reveal(each)):
                _refuse(each)
        if qualify(function) == "torch._tensor:_rebuild_from_type_v2":
            rebuild, kind, inner, state = arguments
            return function(lambda: self._call(rebuild, inner), _reveal(kind), (), state)
        return function(*map(_reveal, arguments))

    def _read_member(self, owner: Any, name: str) -> Any:
        """Pickle stores methods, nested classes and some enum members as calls of ``getattr``."""
        owner = _reveal(owner)
        member = inspect.getattr_static(owner, name)
        is_method = inspect.isfunction(member) or inspect.isbuiltin(member)
        is_static = isinstance(member, type | enum.Enum | classmethod | staticmethod)
        if not (is_method or is_static or inspect.ismethoddescriptor(member)):
            _refuse(getattr)
        found = getattr(owner, name)
        return self._admit(qualify(found), found)

    def _create(self, named: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        kind = _reveal(named)
        if not may_create(kind):
            _refuse(named)
        return kind.__new__(kind, *arguments, **keywords)

    def _find_method(self, name: str) -> Callable[..., Any]:
        """Return a method of the container on the stack. A subclass's own version is not run."""
        target = self.stack[-1]
        for base in type(target), OrderedDict, dict, list, deque, set:
            if isinstance(target, base) and is_constructor(base):
                return getattr(base, name).__get__(target)
        _refuse(type(target))

    def load_reduce(self) -> None:
        arguments = self.stack.pop()
        self.stack[-1] = self._call(self.stack[-1], arguments)

    def load_newobj(self) -> None:
        arguments = self.stack.pop()
        self.stack[-1] = self._create(self.stack[-1], arguments, {})

    def load_newobj_ex(self) -> None:
        keywords = self.stack.pop()
        arguments = self.stack.pop()
        self.stack[-1] = self._create(self.stack[-1], arguments, keywords)

    def load_build(self) -> None:
        state = self.stack.pop()
        target = self.stack[-1]
        if isinstance(target, type | enum.Enum | _Withheld) or is_routine(target):
            raise pickle.UnpicklingError("It would change a class or a function.")
        if type(target).__module__ == "itertools" and not hasattr(target, "__setstate__"):
            raise pickle.UnpicklingError(
                f"It holds an itertools.{type(target).__name__}, which Python 3.14 and later cannot "
                "unpickle. Finish this run on Python 3.12 or 3.13."
            )
        restore_state(target, state)

    def load_append(self) -> None:
        item = self.stack.pop()
        self._find_method("append")(item)

    def load_appends(self) -> None:
        items = self.pop_mark()
        self._find_method("extend")(items)

    def load_additems(self) -> None:
        items = self.pop_mark()
        self._find_method("update")(items)

    def load_setitem(self) -> None:
        item = self.stack.pop()
        key = self.stack.pop()
        self._find_method("__setitem__")(key, item)

    def load_setitems(self) -> None:
        items = self.pop_mark()
        set_item = self._find_method("__setitem__")
        for key, item in zip(items[::2], items[1::2], strict=True):
            set_item(key, item)

    def refuse_instruction(self) -> None:
        raise pickle.UnpicklingError("It has an instruction that shoal does not read.")

    dispatch: ClassVar[dict[int, Any]] = _Base.dispatch | {
        pickle.REDUCE[0]: load_reduce,
        pickle.NEWOBJ[0]: load_newobj,
        pickle.NEWOBJ_EX[0]: load_newobj_ex,
        pickle.BUILD[0]: load_build,
        pickle.APPEND[0]: load_append,
        pickle.APPENDS[0]: load_appends,
        pickle.ADDITEMS[0]: load_additems,
        pickle.SETITEM[0]: load_setitem,
        pickle.SETITEMS[0]: load_setitems,
        # Python 2's classes, and globals from a cache that bypasses find_class.
        **dict.fromkeys(
            pickle.INST + pickle.OBJ + pickle.EXT1 + pickle.EXT2 + pickle.EXT4, refuse_instruction
        ),
    }


def load_torch_file(file: Path | IO[bytes], map_location: Any = None) -> Any:
    """As ``torch.load``, with :class:`SafeUnpickler`."""
    with zipfile.ZipFile(file) as archive:
        # torch.load would pass such an archive on to torch.jit.load.
        if any(name.endswith("constants.pkl") for name in archive.namelist()):
            raise pickle.UnpicklingError("It is a TorchScript program.")
    if not isinstance(file, Path):
        file.seek(0)
    module = SimpleNamespace(__name__=__name__, Unpickler=SafeUnpickler)
    return torch.load(file, map_location, module, weights_only=False)
