"""Translate the three encodings of values that releases up to 0.5 wrote into that of the value codec.

Later releases passed such a state on if the script did not load it, so any format up to 3 can have one.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

TYPE = "shoal.type"
CLASS = "shoal.class"
PICKLE = "shoal.pickle"
# These entries of an optimizer's state were never encoded.
_PLAIN_ENTRIES = ("changed_attributes", "tensor_attributes")


def translate_part(name: str, state: Any) -> Any:
    """Of shoal's own parts, only the rates hold the script's values, in their schedulers."""
    is_own = name.startswith("shoal.") and name != "shoal.rates"
    return state if is_own else _translate(state, _upgrade_node)


def translate_optimizer(state: dict[str, Any]) -> dict[str, Any]:
    return {
        key: entry if key in _PLAIN_ENTRIES else _translate(entry, _upgrade_optimizer_node)
        for key, entry in state.items()
    }


def _translate(state: Any, convert: Callable[[dict[Any, Any]], Any]) -> Any:
    if type(state) in (list, tuple):
        return type(state)(_translate(item, convert) for item in state)
    if type(state) is not dict:
        return state
    if state.get("shoal.packed") == "packed":  # Its value is a state that is decoded later.
        return _escape(_translate(state["state"], _upgrade_node))
    return convert({key: _translate(item, convert) for key, item in state.items()})


def _escape(state: Any) -> Any:
    """Return the state that decodes to ``state``."""
    if type(state) in (list, tuple):
        return type(state)(map(_escape, state))
    if type(state) is not dict:
        return state
    items = {key: _escape(item) for key, item in state.items()}
    return _make_dict(list(items.items())) if TYPE in state or CLASS in state else items


def _make_node(kind: str, value: Any, **details: Any) -> dict[str, Any]:
    return {TYPE: kind, "value": value, **details}


def _upgrade_node(state: dict[Any, Any]) -> Any:
    match state:
        case {"shoal.value": value}:
            return value
        case {"shoal.packed": "weight", "name": name}:
            return _make_node("weight", name)
        case {"shoal.packed": "on device", "tensor": tensor}:
            return _make_node("on_device", tensor)
        case {"shoal.packed": "array", "tensor": data} | {"shoal array": data}:
            return _make_node("array", data)
        case {"shoal.packed": "ordered", "items": items, "attributes": attributes}:
            return {**items, CLASS: {"of": "collections:OrderedDict", "attributes": attributes}}
        case {"shoal.packed": "pickle", "data": data, "tensors": tensors}:
            return {**_make_node("pickle", tensors), PICKLE: data}
        case {"shoal dict": pairs}:
            return _make_dict(pairs)
        case {"shoal deque": items, "maxlen": maxlen}:
            return _make_container("collections:deque", items, maxlen=maxlen)
        case {"shoal set": items}:
            return _make_container("builtins:set", items)
        case {"shoal frozenset": items}:
            return _make_container("builtins:frozenset", items)
        case {"shoal torch generator": data, "device": device}:
            return _make_node("generator", [device, data])
        case {"shoal random": text}:
            return _make_node("random", text, of="Random")
        case {"shoal numpy generator": text, "is_legacy": is_legacy}:
            return _make_node("random", text, of="RandomState" if is_legacy else "Generator")
        case _:
            return state


def _upgrade_optimizer_node(state: dict[Any, Any]) -> Any:
    match state:
        case {"sparse_coo": parts}:
            return _make_node("sparse", parts)
        case {"packed": "enum" | "object" as kind, "value": [name, value]}:
            return _make_node(kind, value, of=name)
        case {"packed": "subclass", "value": [name, *parts]}:
            return _make_node("subclass", parts, of=name)
        case {"packed": "dict", "value": pairs}:
            return _make_dict(pairs)
        case {"packed": "deque", "value": [items, maxlen]}:
            return _make_container("collections:deque", items, maxlen=maxlen)
        case {"packed": "set", "value": items}:
            return _make_container("builtins:set", items)
        case {"packed": "random", "value": value}:
            return _make_node("random", json.dumps(value), of="Random")
        case {"packed": kind, "value": value}:
            return _make_node(kind, value)
        case _:
            return state


def _make_dict(pairs: list[tuple[Any, Any]]) -> dict[str, Any]:
    return _make_node("dict", [item for _, item in pairs], keys=[key for key, _ in pairs])


def _make_container(name: str, items: list[Any], **details: Any) -> dict[str, Any]:
    return {**_make_node("items", items), CLASS: {"of": name, **details}}
