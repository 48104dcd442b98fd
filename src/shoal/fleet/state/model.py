"""The model's part of a worker's state: its weights, buffers, pruning and trainable parameters."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn

from shoal._support.dtensors import local_part
from shoal._support.tensors import states_equal
from shoal._support.torch_internals import STATE_METADATA, version_of
from shoal.errors import UsageError
from shoal.fleet.state import weights
from shoal.fleet.state.finite import is_finite
from shoal.fleet.state.wrapper_names import WrapperNames


class ModelState:
    """Saves and loads a model's entries of a snapshot, and remembers how the run's model started.

    Args:
        parameters: All of the model's. A state refers to them by their index.
        list_reshaped: Names the buffers whose shape or dtype has changed since ``shoal.init``.

    Attributes:
        initially_nonfinite: The entries, such as masks, that do not show divergence.
        has_trainable_of_run: False if a resumed script starts with other trainable parameters.
    """

    def __init__(
        self, model: nn.Module, parameters: Sequence[Tensor], list_reshaped: Callable[[], list[str]]
    ) -> None:
        self.module = weights.unwrap_compiled(model)
        self._parameters = parameters
        self._list_reshaped = list_reshaped
        self._initially_pruned = weights.list_pruned(self.module)
        self.initially_trainable = self.list_trainable()
        self.initially_nonfinite: set[str] = set()
        self.has_trainable_of_run = True

    def note_initial_state(self) -> None:
        """Take the model as the script's setup code has left it for the start of the run."""
        state = self.module.state_dict()
        self.initially_nonfinite = {name for name, value in state.items() if not is_finite(value)}
        self.initially_trainable = self.list_trainable()

    def save_weights(self, *, with_nonpersistent: bool = True) -> dict[str, Any]:
        """Return the tensors, without a copy."""
        return {
            "model": self.module.state_dict(),
            "nonpersistent": weights.list_nonpersistent(self.module) if with_nonpersistent else {},
            "masked": weights.list_masked(self.module),
        }

    def save(self, *, with_nonpersistent: bool) -> dict[str, Any]:
        """Return the tensors, and what another process needs in order to load them."""
        state = self.save_weights(with_nonpersistent=with_nonpersistent)
        return state | {
            # The serializable part of the metadata, such as module versions.
            "model_metadata": {
                module: {key: v for key, v in entries.items() if isinstance(v, int | float | str)}
                for module, entries in getattr(state["model"], STATE_METADATA, {}).items()
            },
            "buffers": [name for name, _ in self.module.named_buffers(remove_duplicate=False)],
            "reshaped_buffers": self._list_reshaped(),
            "initially_pruned": self._initially_pruned,
            "initially_nonfinite": sorted(self.initially_nonfinite),
            "initially_trainable": self.initially_trainable,
            "trainable": self.list_trainable(),
        }

    def match(self, state: Mapping[str, Any]) -> None:
        """Give the model the masks and buffer shapes of a state, and raise UsageError if more differs."""
        # Masks that only the resumed script adds are a different model, and are reported below.
        added = {*self._initially_pruned} - {*state["initially_pruned"]}
        weights.match_pruning(self.module, state["model"], keep=added)
        self._reshape_buffers(state)
        own, other = _list_shapes(self.module.state_dict()), _list_shapes(state["model"])
        if own != other:
            frozen = tuple(
                f"{n}." for n, p in self.module.named_parameters() if not p.requires_grad
            )
            for name in sorted(own.keys() | other.keys()):
                # The shape of a quantized weight's metadata depends on the weight's values.
                if name.startswith(frozen) and own.get(name) != other.get(name):
                    raise UsageError(
                        "The model's quantized weights differ from those that the run has trained with, "
                        f"such as {name}. Load and quantize the same base model, or start a new run "
                        "directory."
                    )
                check_unchanged(
                    f"model's {name}", own.get(name, "missing"), other.get(name, "missing")
                )

    def load_weights(
        self, state: Mapping[str, Any], *, with_nonpersistent: bool, is_initial: bool = False
    ) -> None:
        """Load the tensors.

        Args:
            is_initial: whether the run has not trained yet. Equal weights are then not loaded, because a
                module may take a load for a sign of trained weights and skip its own initialization.
        """
        if not (is_initial and states_equal(self.module.state_dict(), state["model"])):
            weights.load_model_state(self.module, state["model"], state.get("model_metadata"))
        weights.load_masked(self.module, state["masked"])
        if with_nonpersistent:
            weights.load_nonpersistent(self.module, state["nonpersistent"])

    def undo(self, state: Mapping[str, Any]) -> None:
        """Load a copy of :meth:`save_weights`. Entries that the script has added since then stay."""
        own = self.module.state_dict()
        if not state["model"].keys() <= own.keys():  # The script may have compiled a part.
            state = {**state, **rename_model_entries(state, WrapperNames(state["model"], own))}
        weights.match_pruning(self.module, state["model"])
        self._reshape_buffers(state)
        whole = self.module.state_dict() | state["model"]
        self.load_weights({**state, "model": whole}, with_nonpersistent=True)

    def undo_setup(self, state: Mapping[str, Any], versions: list[int]) -> bool:
        """Load ``state`` again if the script has changed it since ``versions``. Return whether."""
        is_untouched = versions == self.list_versions() and self._has_trainable_values(
            state["model"]
        )
        if is_untouched or states_equal(self.module.state_dict(), state["model"]):
            return False
        weights.match_pruning(self.module, state["model"])
        self.load_weights(state, with_nonpersistent=False)
        return True

    def _has_trainable_values(self, saved: Mapping[str, Any]) -> bool:
        """Whether the trainable parameters have these values. A write through ``.data`` has no version."""
        return all(
            weights.has_values(local_part(parameter), local_part(saved[name]))
            for name, parameter in self.module.named_parameters()
            if parameter.requires_grad and name in saved
        )

    def list_versions(self) -> list[int]:
        """Return numbers that change when a parameter is written or a pruning mask is replaced."""
        masks = [self.module.get_buffer(f"{n}_mask") for n in weights.list_pruned(self.module)]
        return [version_of(p) for p in self._parameters] + list(map(id, masks))

    def list_trainable(self) -> list[int]:
        return [i for i, p in enumerate(self._parameters) if p.requires_grad]

    def set_trainable(self, indices: list[int]) -> None:
        trainable = set(indices)
        for i, parameter in enumerate(self._parameters):
            parameter.requires_grad_(i in trainable)

    def resume_trainable(self, state: Mapping[str, Any]) -> None:
        """Restore what the run froze or unfroze, unless the script now starts with another choice."""
        self.initially_trainable = self.list_trainable()
        self.has_trainable_of_run = self.initially_trainable == state["initially_trainable"]
        if self.has_trainable_of_run:
            self.set_trainable(state["trainable"])

    def _reshape_buffers(self, state: Mapping[str, Any]) -> None:
        """Make room for the buffers that training has resized, here or in the saved state."""
        reshaped = {*state.get("reshaped_buffers", ()), *self._list_reshaped()}
        if reshaped:
            for name, buffer in self.module.named_buffers():
                if name in reshaped and name in state["model"]:
                    buffer.data = state["model"][name].to(buffer.device, copy=True)


def rename_model_entries(state: Mapping[str, Any], names: WrapperNames) -> dict[str, Any]:
    """Return those entries of :meth:`ModelState.save` that hold names, with the names translated."""
    renamed: dict[str, Any] = {}
    for key in ("model", "nonpersistent", "masked"):
        renamed[key] = names.rename_keys(state.get(key, {}))
    for key in ("buffers", "reshaped_buffers", "initially_pruned", "initially_nonfinite"):
        renamed[key] = list(map(names.rename, state.get(key, ())))
    metadata = state.get("model_metadata") or {}
    renamed["model_metadata"] = {names.rename_module(name): v for name, v in metadata.items()}
    return renamed


def check_unchanged(what: str, own: object, saved: object) -> None:
    if own != saved:
        raise UsageError(
            f"The {what} is {own} here, but {saved} in the run's state. Use the same as the run, "
            "or start a new run directory."
        )


def _list_shapes(state: Mapping[str, Any]) -> dict[str, object]:
    return {
        name: tuple(value.shape)
        if isinstance(value, Tensor) and not name.endswith("_extra_state")
        else "present"
        for name, value in state.items()
    }
