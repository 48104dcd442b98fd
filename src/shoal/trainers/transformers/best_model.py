"""Load a best model that was saved whole into a sharded trainer."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from accelerate.utils.constants import FSDP_MODEL_NAME

from shoal.frameworks.attributes import patching
from shoal.trainers.converted.model import shard_like


def load_best_model(trainer: Any, load: Callable[[], None]) -> None:
    """Under FSDP, ``Trainer._load_best_model`` reads only FSDP's own file."""
    if any(Path(trainer.state.best_model_checkpoint).glob(f"{FSDP_MODEL_NAME}*")):
        return load()
    model = trainer.model
    own, load_shards = model.state_dict(), model.load_state_dict

    def load_whole(weights: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        shards = {name: shard_like(value, own.get(name)) for name, value in weights.items()}
        return load_shards(shards, *args, **kwargs)

    with patching(trainer, is_fsdp_enabled=False), patching(model, load_state_dict=load_whole):
        load()
