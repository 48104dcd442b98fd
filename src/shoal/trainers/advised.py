"""A run that follows advice trains as its trials did: without early stopping, and with a last validation.

It records the trainer's validations, by which the launcher says whether it has met the advice's goal.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from shoal._support.trainer_progress import trainer_link
from shoal.trainers.training import wrap


def follow_in_transformers(trainer: Any, last_step: int, stack: ExitStack) -> None:
    from transformers import EarlyStoppingCallback, TrainerCallback

    class Advice(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == last_step and trainer.eval_dataset is not None:
                control.should_evaluate = True

        def on_evaluate(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
            if state.is_world_process_zero:
                _record(state.global_step, objects["metrics"])

    trainer.pop_callback(EarlyStoppingCallback)
    trainer.add_callback(Advice)
    stack.callback(trainer.remove_callback, Advice)


def follow_in_lightning(trainer: Any, last_step: int, stack: ExitStack) -> None:
    def should_validate(is_due: Callable[..., bool], *args: Any) -> bool:
        return is_due(*args) or (trainer.enable_validation and trainer.global_step == last_step)

    def validate(run: Callable[[], list[dict[str, Any]]]) -> list[dict[str, Any]]:
        results = run()
        if trainer.is_global_zero and not trainer.sanity_checking:
            _record(trainer.global_step, {k: v for each in results for k, v in each.items()})
        return results

    stopping = trainer.early_stopping_callbacks
    trainer.callbacks = [each for each in trainer.callbacks if each not in stopping]
    loop = trainer.fit_loop.epoch_loop
    wrap(stack, loop, "_should_check_val_fx", should_validate)
    wrap(stack, loop.val_loop, "run", validate)


def _record(step: int, metrics: Mapping[str, Any]) -> None:
    scores = {
        name: float(value)
        for name, value in metrics.items()
        if isinstance(value, int | float) or getattr(value, "shape", None) == ()
    }
    trainer_link.record("evaluate", name="evaluate", step=step, scores=scores)
