"""Count the bytes of live tensors."""

from weakref import WeakSet

from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

_storages = WeakSet()
_marks = []


class _Tracking(TorchDispatchMode):
    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if DTensor in types:  # It calls the operator again with its local tensors.
            return NotImplemented
        result = function(*args, **(kwargs or {}))
        tensors = (leaf for leaf in tree_leaves(result) if type(leaf) is Tensor and leaf.is_cpu)
        _storages.update(tensor.untyped_storage() for tensor in tensors)
        return result


def mark():
    _marks.append(sum({storage.data_ptr(): storage.nbytes() for storage in _storages}.values()))


def measure(function):
    """Return the bytes of the tensors that ``function`` has created and still holds, at each ``mark``."""
    _storages.clear()
    _marks.clear()
    with _Tracking():
        function()
    return _marks.copy()
