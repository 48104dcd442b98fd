"""Carry numbers that training changes in plain attributes, such as an EMA's ``updates``.

``state_dict`` leaves them out, and DDP never needs to copy them. A joiner, an idle worker or a resumed
run would count from the start. Numbers that do not change stay as the script built them.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from torch import Tensor, nn

Numbers = dict[str, int | float]


class ChangedAttributes:
    """Tracks the ``int`` and ``float`` attributes of several objects, by the objects' names."""

    def __init__(self) -> None:
        self._owners: dict[str, object] = {}
        self._initial: dict[str, Numbers] = {}
        self._loaded: dict[str, Numbers] = {}

    def watch(self, name: str, owner: object, *, saved: Container[str] = ()) -> None:
        """Track ``owner`` from its present values on, except for attributes that are ``saved`` anyway."""
        self._owners[name] = owner
        self._initial[name] = {
            key: value
            for key, value in getattr(owner, "__dict__", {}).items()
            if _is_number(value) and key not in saved and key.lstrip("_") not in saved
        }
        self._apply(name)

    def watch_model(self, model: nn.Module) -> None:
        for name, module in model.named_modules():
            self.watch(f"model.{name}", module)

    def state_dict(self) -> dict[str, Numbers]:
        state = dict(self._loaded)
        for name, owner in self._owners.items():
            carried = state.pop(name, ())
            changed = {
                key: value
                for key, initial in self._initial[name].items()
                if _is_number(value := vars(owner).get(key))
                if value != initial or key in carried
            }
            if changed and not _may_hold_cache(owner):
                state[name] = changed
        return state

    def load_state_dict(self, state: Mapping[str, Numbers]) -> None:
        """Load the values now, or for an object that is not watched yet, when it is."""
        self._loaded = dict(state)
        for name in self._owners:
            self._apply(name)

    def _apply(self, name: str) -> None:
        for key, value in self._loaded.get(name, {}).items():
            if key in self._initial[name]:
                vars(self._owners[name])[key] = value


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _may_hold_cache(owner: object) -> bool:
    """A number such as ``max_seq_len_cached`` describes a tensor that stays with its worker."""
    return isinstance(owner, nn.Module) and bool(
        owner._non_persistent_buffers_set
        or any(isinstance(v, Tensor) for v in vars(owner).values())
    )
