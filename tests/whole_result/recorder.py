"""Record an unedited script's hooks, and its values after each call such as ``fit``, under any launcher.

It wraps functions of the frameworks, and keeps nothing in the script's objects. Each process
appends pickled rows of plain values to its own file, so a kill loses none. It runs in the tool's
environment, and imports only what the script has imported.
"""

import contextvars
import dataclasses
import enum
import functools
import inspect
import json
import os
import pickle
import sys
import time
from collections import UserDict, deque

from shoal._support.import_watch import after_import

DIRECTORY_VARIABLE = "WHOLE_RESULT_RECORDS"
STEPS_FILE = "steps.jsonl"
LIMIT_FILE = "limit.json"
"""If it exists, workers wait at the start of the step whose position it holds."""
LIGHTNING_PACKAGES = ("lightning.pytorch", "pytorch_lightning")
LIGHTNING_CALLS = ("fit", "validate", "test", "predict")
TRAINER_CALLS = ("train", "evaluate", "predict")
STEP_HOOKS = ("training_step", "validation_step", "test_step", "predict_step")
MOST_LEVELS = 8
# Of a larger tensor, it records evenly spaced elements.
MOST_ELEMENTS = 1 << 20

# The outermost call that is running, such as "fit".
_call = contextvars.ContextVar("call", default=None)
_calls = []


def install():
    for package in LIGHTNING_PACKAGES:
        after_import(package, watch_lightning)
    after_import("transformers.trainer_callback", watch_trainer_callbacks)
    after_import("transformers.trainer", watch_trainers)


@functools.cache
def read_own_rank(pid):
    """Read it once, because shoal later changes the variable while it runs a hook as another rank."""
    # shoal notes which code reads RANK from os.environ, and would take this read for the script's.
    return int(os.environb.get(b"RANK", b"0"))


def write(part, row):
    if (directory := os.environ.get(DIRECTORY_VARIABLE)) is None:
        return
    rank = read_own_rank(os.getpid())
    with open(os.path.join(directory, f"{os.getpid()}.pkl"), "ab", buffering=0) as file:
        file.write(pickle.dumps((time.time_ns(), rank, part, row), protocol=4))


def append_line(name, **fields):
    if directory := os.environ.get(DIRECTORY_VARIABLE):
        with open(os.path.join(directory, name), "ab", buffering=0) as file:
            file.write(json.dumps({"pid": os.getpid(), **fields}).encode() + b"\n")


def begin_step(step, rank):
    position = [len(_calls), step]
    append_line(STEPS_FILE, position=position, rank=rank)
    while (limit := read_limit()) is not None and position >= limit:
        time.sleep(0.05)


def read_limit():
    try:
        with open(os.path.join(os.environ[DIRECTORY_VARIABLE], LIMIT_FILE)) as file:
            return json.load(file)
    except (KeyError, FileNotFoundError):
        return None


def name_class(value):
    return f"{type(value).__module__}.{type(value).__qualname__}"


def copy_plain(value, levels=MOST_LEVELS):
    """Return numbers, strings, arrays and their containers as they are now, and other objects' classes."""
    torch, numpy = sys.modules["torch"], sys.modules["numpy"]
    if isinstance(value, enum.Enum):
        return str(value)
    if isinstance(value, numpy.generic):
        return value.item()
    if value is None or type(value) in (bool, int, float, str, bytes):
        return value
    if isinstance(value, os.PathLike | torch.device | torch.dtype):
        return str(value)
    if type(value) in (torch.Tensor, torch.nn.Parameter) and not value.is_meta:
        return copy_tensor(value)
    if isinstance(value, numpy.ndarray):
        return copy_plain(value.tolist(), levels) if value.dtype.hasobject else numpy.array(value)
    if levels:
        if isinstance(value, tuple) and hasattr(value, "_asdict"):
            value = value._asdict()
        # Reading another mapping can raise, as OmegaConf's does for a missing value.
        if isinstance(value, dict | UserDict):
            return {name_key(key): copy_plain(each, levels - 1) for key, each in value.items()}
        if isinstance(value, list | tuple | deque):
            return [copy_plain(each, levels - 1) for each in value]
        if isinstance(value, set | frozenset):
            return sorted((copy_plain(each, levels - 1) for each in value), key=repr)
        if dataclasses.is_dataclass(type(value)) and hasattr(value, "__dict__"):
            return copy_plain(vars(value), levels - 1)
    return f"<{name_class(value)}>"


def name_key(key):
    return key if type(key) in (int, str) else str(copy_plain(key))


def copy_tensor(tensor):
    tensor = tensor.detach().to_dense().cpu()
    if tensor.numel() > MOST_ELEMENTS:
        tensor = tensor.flatten()[:: tensor.numel() // MOST_ELEMENTS + 1]
    if tensor.is_floating_point() and tensor.element_size() < 4:
        tensor = tensor.float()
    return tensor.numpy(force=True).copy()


def copy_module(module):
    """``state_dict()`` would run the script's hooks."""
    inherited = vars(sys.modules["torch"].nn.Module())
    attributes = {name: value for name, value in vars(module).items() if name not in inherited}
    # Lightning's DDP replaces this method for each step, and then assigns the class's own.
    if getattr(attributes.get("forward"), "__func__", None) is type(module).forward:
        del attributes["forward"]
    return {
        "attributes": copy_plain(attributes),
        "training": module.training,
        "weights": copy_plain(dict(module.named_parameters()) | dict(module.named_buffers())),
    }


def copy_callbacks(callbacks):
    copies = {}
    for callback in callbacks:
        name = type(callback).__name__
        while name in copies:
            name += "'"
        # Its attributes are this process's console and task numbers.
        attributes = {} if name == "RichProgressBar" else getattr(callback, "__dict__", {})
        copies[name] = copy_plain(attributes)
    return copies


def format_rank(rank, size):
    return f"rank {rank} of {size}"


def read_group_rank():
    dist = sys.modules["torch"].distributed
    if not (dist.is_available() and dist.is_initialized()):
        return None
    return format_rank(dist.get_rank(), dist.get_world_size())


def record_calls(owner, names, read_values):
    """Record the values after each of these methods, unless another such call has made it."""

    def wrap(method, name):
        @functools.wraps(method)  # LightningCLI reads the signature and the docstring.
        def call_and_record(trainer, *args, **kwargs):
            if _call.get():
                return method(trainer, *args, **kwargs)
            token = _call.set(name)
            _calls.append(name)
            try:
                result = method(trainer, *args, **kwargs)
            finally:
                _call.reset(token)
            write("values", {"call": name, "result": copy_plain(result), **read_values(trainer)})
            return result

        return call_and_record

    for name in names:
        if inspect.isfunction(vars(owner).get(name)):
            setattr(owner, name, wrap(vars(owner)[name], name))


def read_lightning_ranks(trainer):
    rank = format_rank(trainer.global_rank, trainer.world_size)
    return {"trainer": rank, "torch.distributed": read_group_rank()}


def read_lightning_values(trainer):
    # The properties of the same names would compute and reduce the metrics that are pending.
    connector = trainer._logger_connector
    return {
        **read_lightning_ranks(trainer),
        "steps": trainer.global_step,
        "epochs": trainer.current_epoch,
        "state": copy_plain(trainer.state),
        "callback_metrics": copy_plain(connector._callback_metrics),
        "logged_metrics": copy_plain(connector._logged_metrics),
        "module": copy_module(trainer.lightning_module),
        "callbacks": copy_callbacks(trainer.callbacks),
    }


def record_lightning_hook(owner, trainer, name):
    row = {"hook": f"{owner}.{name}", "call": _call.get(), "step": trainer.global_step}
    row |= {"epoch": trainer.current_epoch, "stage": getattr(trainer.state.stage, "value", None)}
    # shoal runs a loader hook once for each rank if anything reads the rank in it.
    if not name.endswith("_dataloader"):
        row |= read_lightning_ranks(trainer)
    write("hooks", row)
    if row["hook"] == "callbacks.on_train_batch_start":
        begin_step(trainer.global_step, trainer.global_rank)


def watch_lightning(package):
    call = sys.modules[f"{package.__name__}.trainer.call"]

    def watch(function_name, owner, only=None):
        function = getattr(call, function_name)

        @functools.wraps(function)
        def record_and_call(trainer, hook_name, *args, **kwargs):
            if only is None or hook_name in only:
                record_lightning_hook(owner, trainer, hook_name)
            return function(trainer, hook_name, *args, **kwargs)

        setattr(call, function_name, record_and_call)

    watch("_call_lightning_module_hook", "module")
    watch("_call_strategy_hook", "module", only=STEP_HOOKS)
    watch("_call_lightning_datamodule_hook", "datamodule")
    watch("_call_callback_hooks", "callbacks")
    record_calls(package.Trainer, LIGHTNING_CALLS, read_lightning_values)


def read_trainer_ranks(args):
    ranks = {"args": format_rank(args.process_index, args.world_size)}
    if (kind := sys.modules["accelerate.state"].PartialState)._shared_state:
        state = kind()  # Without that state, this would create a process group.
        ranks["PartialState"] = format_rank(state.process_index, state.num_processes)
    return ranks | {"torch.distributed": read_group_rank()}


def read_trainer_values(trainer):
    accelerator = trainer.accelerator
    return {
        **read_trainer_ranks(trainer.args),
        "accelerator": format_rank(accelerator.process_index, accelerator.num_processes),
        "state": copy_plain(trainer.state),
        "module": copy_module(trainer.model),
        "callbacks": copy_callbacks(trainer.callback_handler.callbacks),
    }


def watch_trainer_callbacks(module):
    call_event = module.CallbackHandler.call_event

    @functools.wraps(call_event)
    def record_and_call(handler, event, args, state, *rest, **kwargs):
        row = {"hook": f"callbacks.{event}", "call": _call.get(), "step": state.global_step}
        write("hooks", row | read_trainer_ranks(args))
        if event == "on_step_begin":
            begin_step(state.global_step, args.process_index)
        return call_event(handler, event, args, state, *rest, **kwargs)

    module.CallbackHandler.call_event = record_and_call


def watch_trainers(module):
    """A subclass's method, such as shoal's or TRL's, returns what the script gets."""

    def watch_subclass(subclass, **options):
        super(module.Trainer, subclass).__init_subclass__(**options)
        record_calls(subclass, TRAINER_CALLS, read_trainer_values)

    def watch_with_subclasses(kind):
        record_calls(kind, TRAINER_CALLS, read_trainer_values)
        for subclass in kind.__subclasses__():
            watch_with_subclasses(subclass)

    watch_with_subclasses(module.Trainer)
    module.Trainer.__init_subclass__ = classmethod(watch_subclass)
