"""Runs ATen's CUDA operators with their CPU kernels, on the host memory behind each device address.

A launch returns once the kernel has run, so it blocks until the stream's earlier collectives have ended.
torch's own code still allocates, makes views, and copies between the host and a device.
Each launch tells ``races.cpp`` what it has read and written.
"""

import ctypes
import functools
import os
import runpy
import sys
import threading
import warnings
from numbers import Number

import torch

# These only manage memory, or choose another operator.
KEPT_OPERATORS = {
    "_efficientzerotensor",
    "_fused_sdp_choice",
    "_local_scalar_dense",
    "_pin_memory",
    "_reshape_alias",
    "empty",
    "empty_strided",
    "is_pinned",
    "is_set_to",
    "record_stream",
    "resize_",
    "set_",
}
# These have one kernel for all devices, which would call cuDNN or cuBLAS.
SHARED_OPERATORS = ["aten::convolution", "aten::convolution_backward"]
# Their indices may be on the CPU.
INDEXING_OPERATORS = {"index", "_index_put_impl_"}
# This file is loaded by its path, so it cannot import its neighbor.
HOST_KERNELS = runpy.run_path(os.path.join(os.path.dirname(__file__), "host_kernels.py"))["KERNELS"]
DEVICE_BIT = 1 << 60
CPU = torch.device("cpu")
LIBRARY_PATHS = (os.path.dirname(torch.__file__) + os.sep, __file__)

_begin_kernel = ctypes.CDLL(None).stand_in_begin_kernel
_begin_kernel.argtypes = [ctypes.c_void_p, ctypes.c_int]
_check_access = ctypes.PyDLL(None).stand_in_check_access
_check_access.argtypes = [
    ctypes.c_void_p,
    ctypes.c_int,
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_bool,
    ctypes.c_char_p,
]
_generator_lock = threading.Lock()
_library = torch.library.Library("aten", "IMPL")
_vision_library = torch.library.Library("torchvision", "IMPL")
_own_copy = torch.library.get_kernel("aten::copy_", "CUDA")


def view_on_host(tensor):
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU)
    storage = tensor.untyped_storage()
    address = storage.data_ptr() & ~DEVICE_BIT
    if not address:
        raise RuntimeError("CUDA error: an illegal memory access was encountered")
    memory = torch._C._construct_storage_from_data_pointer(address, CPU, storage.nbytes())
    view = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return view.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())


def begin_kernel(device):
    stream = torch._C._cuda_getCurrentRawStream(device.index)
    if error := _begin_kernel(stream, device.index):
        raise torch.AcceleratorError(f"CUDA error: {torch.cuda.CudaError(error)}")


def describe_launch(name):
    """Name an operator, and the innermost line outside torch that has called it."""
    frame = sys._getframe()
    while frame is not None and frame.f_code.co_filename.startswith(LIBRARY_PATHS):
        frame = frame.f_back
    if frame is None:  # autograd's own thread
        return name
    return f"{name} at {os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def check_accesses(name, reads, writes):
    """Report any race of a kernel that uses these tensors on the current streams."""
    description = describe_launch(name).encode()
    for tensors, is_write in (reads, False), (writes, True):
        for tensor in tensors:
            if tensor.layout != torch.strided or not tensor.numel():
                continue
            steps = zip(tensor.shape, tensor.stride(), strict=True)
            span_bytes = (1 + sum((size - 1) * stride for size, stride in steps)) * tensor.itemsize
            device = tensor.get_device()
            stream = torch._C._cuda_getCurrentRawStream(device)
            _check_access(stream, device, tensor.data_ptr(), span_bytes, is_write, description)


def list_device_tensors(value):
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in list_device_tensors(item)]
    return [value] if isinstance(value, torch.Tensor) and value.is_cuda else []


@functools.cache
def list_written_arguments(operator):
    """Return the position and the name of each."""
    return [
        (index, argument.name)
        for index, argument in enumerate(operator._schema.arguments)
        if argument.alias_info and argument.alias_info.is_write
    ]


@functools.cache
def list_tensor_positions(operator):
    return [
        index
        for index, argument in enumerate(operator._schema.arguments)
        if isinstance(argument.type, torch.TensorType) and not argument.kwarg_only
    ]


class Launch:
    """One call of an operator, whose arguments move to the host and whose results move back."""

    def __init__(self, operator):
        self.operator = operator
        self.name = operator.overloadpacket.__name__
        self.devices = set()
        self.originals = {}

    def to_host(self, value):
        if isinstance(value, list | tuple):
            return [self.to_host(item) for item in value]
        if isinstance(value, torch.device) and value.type == "cuda":
            index = torch.cuda.current_device() if value.index is None else value.index
            self.devices.add(torch.device("cuda", index))
            return CPU
        if not isinstance(value, torch.Tensor):
            return value
        if not value.is_cuda:
            if value.dim() and self.name not in INDEXING_OPERATORS:
                self.devices.add(CPU)
            return value
        self.devices.add(value.device)
        view = view_on_host(value)
        self.originals[id(view)] = view, value
        return view

    def to_device(self, value, device):
        if isinstance(value, list | tuple):
            return type(value)(self.to_device(item, device) for item in value)
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) in self.originals:
            return self.originals[id(value)][1]
        result = torch.empty_like(value, device=device)
        view_on_host(result).copy_(value)
        return result

    def run(self, args, kwargs):
        generator = kwargs.pop("generator") if kwargs.get("generator") is not None else None
        host_args = self.to_host(args)
        host_kwargs = {key: self.to_host(value) for key, value in kwargs.items()}
        if self.name.endswith("_") and isinstance(args[0], torch.Tensor):
            self.devices.add(args[0].device)
        if len(self.devices) > 1 and self.name.startswith("_foreach_"):
            # The real kernel then calls the operator for one tensor at a time, as the CPU's does.
            keys = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
            return self.operator.redispatch(keys, *args, **kwargs)
        if len(self.devices) > 1:
            found = " and ".join(sorted(map(str, self.devices)))
            raise RuntimeError(
                f"Expected all tensors to be on the same device, but found {found} in {self.operator}"
            )
        (device,) = self.devices
        begin_kernel(device)

        operator = functools.partial(self.find_host_kernel(args), *host_args)
        if torch.Tag.nondeterministic_seeded in self.operator.tags:
            generator = generator or torch.cuda.default_generators[device.index]
            result = run_seeded(functools.partial(operator, **host_kwargs), generator)
        elif self.name in INDEXING_OPERATORS:
            result = run_asserting(functools.partial(operator, **host_kwargs))
        else:
            result = operator(**host_kwargs)
        for view, tensor in self.originals.values():
            if view.shape != tensor.shape:  # The kernel has resized an empty `out` argument.
                view_on_host(tensor.resize_(view.shape)).copy_(view)
        result = self.to_device(result, device)

        written = [
            args[index] if index < len(args) else kwargs.get(name)
            for index, name in list_written_arguments(self.operator)
        ]
        read = [tensor for _, tensor in self.originals.values()]
        check_accesses(self.name, read, list_device_tensors([written, result]))
        if self.waits_for_result(args):
            torch.cuda.current_stream(device).synchronize()
        return result

    def find_host_kernel(self, args):
        if self.name in HOST_KERNELS:
            return HOST_KERNELS[self.name]
        # `tensor & 15` arrives with a number where the schema has a tensor. Another overload takes that.
        has_number = any(isinstance(args[i], Number) for i in list_tensor_positions(self.operator))
        if has_number and not torch._C._should_allow_numbers_as_tensors(self.name):
            return self.operator.overloadpacket
        return self.operator

    def waits_for_result(self, args):
        """Whether the real operator reads a value or a size from the device."""
        if self.name in INDEXING_OPERATORS:
            masks = [index for index in args[1] if index is not None and index.dtype == torch.bool]
            return any(mask.is_cuda for mask in masks)
        tags = self.operator.tags
        return torch.Tag.dynamic_output_shape in tags or torch.Tag.data_dependent_output in tags


def run_asserting(operator):
    """CUDA's kernels check an index with an assertion, after which every call of the process fails."""
    try:
        return operator()
    except IndexError as error:
        if "out of bounds" not in str(error):
            raise
        ctypes.CDLL(None).stand_in_trigger_assertion()
        raise torch.AcceleratorError("CUDA error: device-side assert triggered") from error


def run_seeded(operator, generator):
    """Make the draws depend on the CUDA generator's seed and offset alone, and advance that."""
    if generator.device.type != "cuda":
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    host_generator = torch.default_generator
    with _generator_lock:
        state = host_generator.get_state()
        offset = generator.get_offset()
        generator.set_offset(offset + 4)
        host_generator.manual_seed(hash((generator.initial_seed(), offset)) % 2**63)
        try:
            return operator()
        finally:
            host_generator.set_state(state)


def run_operator(namespace, name, overload, *args, **kwargs):
    operator = getattr(getattr(getattr(torch.ops, namespace), name), overload or "default")
    return Launch(operator).run(args, kwargs)


def copy(target, source, non_blocking=False):
    if not (target.is_cuda and source.is_cuda):
        if (
            not non_blocking
        ):  # torch waits for the stream without the GIL, which `call_boxed` holds.
            begin_kernel(target.device if target.is_cuda else source.device)
        keys = torch._C.DispatchKeySet(torch._C.DispatchKey.CUDA)
        return _own_copy.call_boxed(keys, target, source, non_blocking)
    begin_kernel(source.device)
    begin_kernel(target.device)
    view_on_host(target).copy_(view_on_host(source))
    check_accesses("copy_", [source], [target])
    return target


def hide_from_python_modes(kernel):
    """Dynamo, dispatch modes and function modes do not see into a real kernel."""

    def run(*args, **kwargs):
        with torch._C._DisableTorchDispatch(), torch._C.DisableTorchFunction():
            return kernel(*args, **kwargs)

    untraced = torch._disable_dynamo(run)

    def choose(*args, **kwargs):
        # `untraced` imports Dynamo, which takes seconds.
        chosen = untraced if "torch._dynamo.eval_frame" in sys.modules else run
        return chosen(*args, **kwargs)

    return choose


def is_view(name, overload):
    arguments = torch._C._get_schema(f"aten::{name}", overload).arguments
    aliases = [argument.alias_info for argument in arguments if argument.alias_info]
    return bool(aliases) and not any(alias.is_write for alias in aliases)


def disable_libraries():
    """cuDNN and the fused attention kernels have no CPU counterpart, also if a script enables them."""
    torch._C._set_cudnn_enabled(False)
    torch._C._set_cudnn_enabled = lambda is_enabled: None
    vars(type(torch.backends.cudnn))["enabled"].setter = torch._C._set_cudnn_enabled
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)


def install():
    run = hide_from_python_modes(run_operator)
    registered = torch._C._dispatch_get_registrations_for_dispatch_key("CUDA")
    with warnings.catch_warnings(action="ignore"):  # torch warns about each replaced kernel.
        for qualified_name in [*registered, *SHARED_OPERATORS]:
            namespace, _, overloaded_name = qualified_name.partition("::")
            name, _, overload = overloaded_name.partition(".")
            if namespace == "aten" and name not in KEPT_OPERATORS and not is_view(name, overload):
                kernel = functools.partial(run, namespace, name, overload)
                _library.m.impl(overloaded_name, "CUDA", kernel, False)
        if "torchvision::nms" in registered:
            kernel = functools.partial(run, "torchvision", "nms", "")
            _vision_library.m.impl("nms", "CUDA", kernel, False)
        _library.m.impl("copy_", "CUDA", hide_from_python_modes(copy), False)
    disable_libraries()
