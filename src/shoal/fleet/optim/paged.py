"""Keep the state of bitsandbytes' paged optimizers paged when a worker loads one.

Such an optimizer allocates its moments in CUDA's managed memory, which the driver may move to the host. Its
``load_state_dict`` puts them into ordinary GPU memory, of which a joiner would then need more than its peers.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import Tensor

from shoal._support.patches import Patch


@contextmanager
def keeping_pages(optimizer: Any, patch: Patch) -> Iterator[None]:
    """Make a ``load_state_dict`` in this context fill tensors that the optimizer has allocated itself."""
    if not (vars(optimizer).get("is_paged") and hasattr(optimizer, "init_state")):
        yield
        return
    # bitsandbytes never frees managed memory, so what it has allocated is used again.
    allocated = {parameter: dict(state) for parameter, state in optimizer.state.items() if state}
    load_on_host = partial(optimizer.load_state_dict, move_to_device=False)
    undo = patch.set(optimizer, "load_state_dict", load_on_host)
    try:
        yield
    finally:
        undo()
    optimizer.check_overrides()  # They decide a state's type, and are otherwise read in the first step.
    for group_index, group in enumerate(optimizer.param_groups):
        for index, parameter in enumerate(group["params"]):
            if not (loaded := optimizer.state.pop(parameter, None)):
                continue
            if parameter in allocated:
                optimizer.state[parameter] = allocated[parameter]
            else:
                optimizer.init_state(group, parameter, group_index, index)
            own = optimizer.state[parameter]
            optimizer.state[parameter] = {
                key: _fill(own.get(key), value, parameter) for key, value in loaded.items()
            }


def _fill(own: Any, loaded: Any, parameter: Tensor) -> Any:
    if not isinstance(loaded, Tensor):
        return loaded
    if isinstance(own, Tensor) and (own.shape, own.dtype) == (loaded.shape, loaded.dtype):
        return own.copy_(loaded)
    return loaded.to(parameter.device)
