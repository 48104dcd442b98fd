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


class _Copying(TorchDispatchMode):
    def __init__(self, watched):
        super().__init__()
        self.address = watched.data_ptr()
        self.copies = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        name = function.overloadpacket.__name__
        if name in ("clone", "_to_copy", "copy_"):
            source, result = args[name == "copy_"], function(*args, **(kwargs or {}))
            is_whole = source.nbytes == source.untyped_storage().nbytes()
            self.copies += is_whole and source.data_ptr() == self.address != result.data_ptr()
            return result
        return function(*args, **(kwargs or {}))


def count_copies(function, tensor):
    """Return how often ``function`` copies all of ``tensor`` in this thread."""
    with _Copying(tensor) as mode:
        function()
    return mode.copies
