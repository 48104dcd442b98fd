"""Patch methods of the user's modules without changing their class, copies or pickles."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import update_wrapper
from types import MethodType
from typing import Any

from torch import nn

from shoal._support.patches import Patch

_METHODS = Patch(
    "`forward`, `__getstate__` and BatchNorm's methods, on the model's own modules",
    active="While a fleet is open",
    purpose="Applies autocast, and tracks buffers and batch statistics.",
)


class MethodPatches:
    """A set of instance-level method patches that can be removed together."""

    def __init__(self) -> None:
        # For each module and name: the installed method and the instance attribute that it hides.
        self._installed: dict[nn.Module, dict[str, tuple[Any, Any]]] = {}
        # The registry must not keep a copy of the model alive.
        reference = weakref.ref(self)
        undo = _METHODS.track(lambda: (own := reference()) and own._restore())
        self._undo = weakref.finalize(self, undo)
        self._undo.atexit = False

    def add(self, module: nn.Module, name: str, wrapper: Callable[..., Any]) -> None:
        """Make ``module.name(...)`` call ``wrapper(module, original_method, ...)``."""
        if module not in self._installed:
            self._installed[module] = {}
            self.add(module, "__getstate__", self._get_plain_state)
        hidden, original = vars(module).get(name), getattr(module, name)
        is_method = getattr(original, "__self__", None) is module
        function = original.__func__ if is_method else original

        # Binding late keeps a copy on its own weights even if its class bypasses __getstate__.
        def method(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
            def call_original(*args: Any, **kwargs: Any) -> Any:
                return function(self, *args, **kwargs) if is_method else function(*args, **kwargs)

            return wrapper(self, call_original, *args, **kwargs)

        # Libraries inspect the signature of forward.
        update_wrapper(method, function if is_method else getattr(type(module), name, method))
        installed = self._installed[module]
        vars(module)[name] = MethodType(method, module)
        installed[name] = (vars(module)[name], installed[name][1] if name in installed else hidden)

    def remove_all(self) -> None:
        """Restore the original methods."""
        self._undo()
        self._restore()

    def _restore(self) -> None:
        for module in self._installed:
            self._strip(module, vars(module))
        self._installed.clear()

    def _get_plain_state(self, module: nn.Module, get_state: Callable[[], Any]) -> Any:
        state = get_state()
        return self._strip(module, dict(state)) if isinstance(state, dict) else state

    def _strip(self, module: nn.Module, attributes: dict[str, Any]) -> dict[str, Any]:
        for name, (method, hidden) in self._installed.get(module, {}).items():
            if attributes.get(name) is method:
                del attributes[name]
                if hidden is not None:
                    attributes[name] = hidden
        return attributes
