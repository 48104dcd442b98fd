"""The script's model, as the port hands it to the fleet."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from shoal._support.classes import is_instance
from shoal._support.progress import note_progress
from shoal._support.tensors import is_dense, states_equal
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import UsageError
from shoal.fleet.state.weights import load_model_state

_ALIGNMENT_BYTES = 64  # Of torch's own allocations.


def check_unwrapped(model: nn.Module) -> None:
    """Refuse a model that another library already distributes."""
    for module in model.modules():
        is_fsdp1 = is_instance(module, "torch.distributed.fsdp", "FullyShardedDataParallel")
        if isinstance(module, DistributedDataParallel) or is_fsdp1:
            raise UsageError(
                f"shoal does not support a model in {type(module).__name__}, because it averages the "
                "gradients itself. Pass the plain model. To shard it, use `shoal run --replica-size K`."
            )


def join_modules(models: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> nn.Module:
    """Return one module with everything that is trained, including the parameters of a loss."""
    known = {parameter for model in models for parameter in model.parameters()}
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    others = [p for group in groups for p in group["params"] if p not in known]
    if len(models) == 1 and not others:
        return models[0]
    return nn.ModuleList([*models, nn.ParameterList(others)])


@contextmanager
def keeping_weights(model: nn.Module) -> Iterator[None]:
    """Undo what a load hook does to the fleet's model. Its files may have another precision."""
    weights = copy_to_host(model.state_dict())
    yield
    if not states_equal(weights, model.state_dict()):
        load_model_state(model, weights)


def align_mapped_weights(model: nn.Module) -> None:
    """Give each parameter that is misaligned in a mapped file its own memory.

    ``from_pretrained`` maps a safetensors file, whose tensors are aligned to only 8 bytes. Matrix products
    are slower on them. With several processes, Accelerate copies them when it moves the model from ``cpu``
    to ``cpu:0``. It does not under shoal, where it runs as a single process.
    """
    for parameter in model.parameters():
        if type(parameter) is not nn.Parameter or not (is_dense(parameter) and parameter.is_cpu):
            continue
        # A view into a buffer that torch has allocated must stay one.
        is_mapped = not parameter.untyped_storage().resizable()
        if is_mapped and parameter.data_ptr() % _ALIGNMENT_BYTES:
            parameter.data = parameter.data.clone()
            note_progress()
