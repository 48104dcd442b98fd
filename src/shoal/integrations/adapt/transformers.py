"""``--adapt transformers``: apply the adapter to every ``Trainer`` that a script creates.

Each function runs when the script has imported the module that it patches. That may be in the middle of
importing the next one, so they import only what exists by then.
"""

from __future__ import annotations

from functools import wraps
from typing import Any

from shoal._support.patches import Patch

_PROCESS_GROUP = Patch(
    "`accelerate.PartialState.__init__`",
    active="Under `--adapt transformers`",
    purpose="Creates shoal's default process group, where under torchrun it creates torch's.",
)
_CONSTRUCTORS = Patch(
    "`TrainingArguments.__post_init__` and `Trainer.__init__`",
    active="Under `--adapt transformers`",
    purpose="Refuses DeepSpeed and FSDP before they start, and calls `elastic()` on each trainer.",
)


def watch_accelerate(module: Any) -> None:
    """Patch ``accelerate.state``."""
    import torch.distributed as dist

    from shoal.fleet.default_group import init_process_group
    from shoal.integrations.hugging_face.collectives import redirect_functions
    from shoal.integrations.hugging_face.partial_state import report_ranks

    initialize = module.PartialState.__init__

    @wraps(initialize)
    def initialize_with_group(state: Any, *args: Any, **kwargs: Any) -> None:
        is_new = not module.PartialState._shared_state
        initialize(state, *args, **kwargs)
        if is_new and not dist.is_initialized():
            init_process_group()
            dist.init_process_group("nccl" if state.device.type == "cuda" else "gloo")

    _PROCESS_GROUP.set(module.PartialState, "__init__", initialize_with_group)
    redirect_functions()
    report_ranks()


def watch_arguments(module: Any) -> None:
    """Patch ``transformers.training_args``."""
    from shoal.integrations.hugging_face import training_arguments

    finish = module.TrainingArguments.__post_init__

    @wraps(finish)
    def check_and_finish(args: Any) -> None:
        training_arguments.check_backends(args)
        finish(args)

    _CONSTRUCTORS.set(module.TrainingArguments, "__post_init__", check_and_finish)
    training_arguments.watch_arguments()


def watch_trainers(module: Any) -> None:
    """Patch ``transformers.trainer``."""
    from shoal.integrations.transformers import ShoalTrainer, elastic

    create = module.Trainer.__init__

    # The rest of a subclass's constructor then has the workers' collectives, which DPO's uses.
    @wraps(create)
    def create_and_adapt(trainer: Any, *args: Any, **kwargs: Any) -> None:
        create(trainer, *args, **kwargs)
        if not isinstance(trainer, ShoalTrainer):
            elastic(trainer)

    _CONSTRUCTORS.set(module.Trainer, "__init__", create_and_adapt)
