"""What a rank runs in the check of a ``Trainer``, under torchrun or shoal: ``trainer_script.py train.py``.

It records the script's files, ends each training early, and causes the planned faults. It adds no callback,
because the framework saves the list of those.
"""

from __future__ import annotations

import functools
import os
import signal
import sys
import time
from typing import Any

from shoal._support.import_watch import after_import
from shoal._support.patches import Patch
from shoal._support.worker_env import worker_env
from shoal.check.file_changes import FileChangeRecorder
from shoal.check.trace import TraceWriter, read_trace
from shoal.check.worker_script import describe_error, exit_before_uploads
from shoal.frameworks.packages import LIGHTNING_PACKAGES
from shoal.launcher.worker.worker_main import expand_macros, run_as_main
from shoal.trainers import lightning

# The launcher passes a stop on within this time. Until then, a small model could finish its training.
_STOP_SECONDS = 1.0
_LIGHTNING_EVENTS = {"on_validation_end": "on_evaluate", "on_train_end": "on_train_end"}
_EVENTS = Patch(
    "The function through which a `Trainer` calls its callbacks, and on a GPU torch's choice of algorithms",
    active="In the ranks of `shoal check --adapt`",
    purpose="Ends each training early, makes it repeatable, and kills or stops the run at chosen steps.",
)


class TrainingWatcher:
    """Sees each of the trainer's events before its callbacks do. They have Hugging Face's names."""

    def __init__(self, trace: TraceWriter) -> None:
        self._trace = trace
        self._training = 0
        self._last_step = 0
        self._is_over = False
        self._begun_step = -1  # Lightning's hooks are those of batches.
        trace.is_training_over = lambda: self._is_over

    # Hugging Face

    def watch_transformers(self, module: Any) -> None:
        call_event = module.CallbackHandler.call_event

        @functools.wraps(call_event)
        def watch_and_call(
            handler: Any, event: str, args: Any, state: Any, control: Any, **kwargs: Any
        ) -> Any:
            self._see_event(event, args, state, control)
            return call_event(handler, event, args, state, control, **kwargs)

        _EVENTS.set(module.CallbackHandler, "call_event", watch_and_call)

    def _see_event(self, event: str, args: Any, state: Any, control: Any) -> None:
        if event == "on_train_begin":
            args.push_to_hub = (
                False  # Each save would replace the user's model with a barely trained one.
            )
            batch = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
            self._begin(state.global_step, batch, args.device)
        elif event == "on_step_end" and self._last_step <= state.global_step < state.max_steps:
            # Trainer ends in the same way at `max_steps`.
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"
            self._trace.write("cut_short")
        self._visit(event, args.process_index, state.global_step, state.epoch)

    # Lightning

    def watch_lightning(self, module: Any) -> None:
        call_hooks = module._call_callback_hooks

        @functools.wraps(call_hooks)
        def watch_and_call(trainer: Any, hook: str, *args: Any, **kwargs: Any) -> Any:
            if trainer.state.fn == "fit" and not trainer.sanity_checking:
                self._see_hook(hook, trainer)
            return call_hooks(trainer, hook, *args, **kwargs)

        _EVENTS.set(module, "_call_callback_hooks", watch_and_call)

    def _see_hook(self, hook: str, trainer: Any) -> None:
        step, event = trainer.global_step, _LIGHTNING_EVENTS.get(hook)
        if hook == "on_train_start":
            batch = getattr(trainer.train_dataloader, "batch_size", None) or 0
            batch *= trainer.accumulate_grad_batches * trainer.world_size
            self._begin(step, batch, trainer.strategy.root_device)
            self._begun_step = -1
        elif hook == "on_train_batch_start" and step != self._begun_step:
            self._begun_step, event = step, "on_step_begin"
        elif hook == "on_train_batch_end" and step != self._begun_step:
            event = "on_step_end"
            if self._last_step <= step:
                trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None
                trainer.should_stop = True
                self._trace.write("cut_short")
        if event is not None:
            self._visit(event, trainer.global_rank, step, trainer.current_epoch + 1)

    # Both

    def _begin(self, step: int, global_batch: int, device: Any) -> None:
        self._training += 1
        self._is_over = False
        self._trace.write("setup", training=self._training, step=step, global_batch=global_batch)
        # The script may resume a checkpoint of its own, and a restart begins later than the first attempt.
        setups = (row for row in read_trace(self._trace.directory) if row["kind"] == "setup")
        first_step = min(row["step"] for row in setups if row["training"] == self._training)
        assert self._trace.instructions.finish_step is not None
        self._last_step = first_step + self._trace.instructions.finish_step
        if device.type == "cuda":
            torch = sys.modules["torch"]
            torch.use_deterministic_algorithms(True, warn_only=True)
            torch.backends.cudnn.benchmark = False

    def _visit(self, event: str, rank: int, step: int, epoch: float) -> None:
        self._is_over |= event == "on_train_end"
        if self._is_over or not self._training:
            return
        place = [self._training, step, event]
        if rank == 0 and event in ("on_step_begin", "on_step_end", "on_evaluate"):
            self._trace.write("step", place=place, epoch=epoch)
        for number, fault in enumerate(self._trace.instructions.faults):
            if (fault["place"], fault["rank"]) == (place, rank):
                self._cause_once(number, fault)

    def _cause_once(self, number: int, fault: dict[str, Any]) -> None:
        rows = read_trace(self._trace.directory)
        if any(row["kind"] == "fault" and row["number"] == number for row in rows):
            return
        self._trace.write("fault", number=number, action=fault["action"])
        if fault["action"] == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        os.kill(fault["launcher_pid"], signal.SIGTERM)
        time.sleep(_STOP_SECONDS)


def main() -> None:
    trace = TraceWriter()
    scratch = trace.directory.parent
    recorder = FileChangeRecorder(scratch / "originals", scratch, lambda _path: None)
    recorder.install(on_event=functools.partial(exit_before_uploads, trace))
    watcher = TrainingWatcher(trace)
    after_import("transformers.trainer_callback", watcher.watch_transformers)
    for package in LIGHTNING_PACKAGES:
        after_import(f"{package}.trainer.call", watcher.watch_lightning)
    if (
        not worker_env.is_adapted
    ):  # Under torchrun, a Trainer for one device would train alone on each rank.
        lightning.install_devices()
    sys.argv[:] = map(expand_macros, sys.argv[1:])
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    try:
        run_as_main(sys.argv[0])
    except Exception as error:
        if any(row["kind"] == "note" for row in read_trace(trace.directory)):
            os._exit(0)  # Another rank was ended before an upload, and has left a collective.
        trace.write("error", **describe_error(error), time=time.time())
        raise


if __name__ == "__main__":
    main()
