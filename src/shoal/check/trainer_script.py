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
from shoal.check.file_changes import FileChangeRecorder
from shoal.check.trace import TraceWriter, read_trace
from shoal.check.worker_script import describe_error, exit_before_uploads
from shoal.launcher.worker.worker_main import expand_macros, run_as_main

# The launcher passes a stop on within this time. Until then, a small model could finish its training.
_STOP_SECONDS = 1.0
_EVENTS = Patch(
    "`CallbackHandler.call_event` of transformers, and on a GPU torch's choice of algorithms",
    active="In the ranks of `shoal check --adapt transformers`",
    purpose="Ends each training early, makes it repeatable, and kills or stops the run at chosen steps.",
)


class TrainingWatcher:
    """Sees each of the trainer's events before its callbacks do."""

    def __init__(self, trace: TraceWriter) -> None:
        self._trace = trace
        self._training = 0
        self._last_step = 0
        self._is_over = False
        trace.is_training_over = lambda: self._is_over

    def install(self, module: Any) -> None:
        call_event = module.CallbackHandler.call_event

        @functools.wraps(call_event)
        def watch_and_call(
            handler: Any, event: str, args: Any, state: Any, control: Any, **kwargs: Any
        ) -> Any:
            self._watch(event, args, state, control)
            return call_event(handler, event, args, state, control, **kwargs)

        _EVENTS.set(module.CallbackHandler, "call_event", watch_and_call)

    def _watch(self, event: str, args: Any, state: Any, control: Any) -> None:
        if event == "on_train_begin":
            self._begin(args, state)
        elif event == "on_train_end":
            self._is_over = True
        elif event == "on_step_end" and self._last_step <= state.global_step < state.max_steps:
            # Trainer ends in the same way at `max_steps`.
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"
            self._trace.write("cut_short")
        if self._is_over or not self._training:
            return
        place = [self._training, state.global_step, event]
        if args.process_index == 0 and event in ("on_step_begin", "on_step_end", "on_evaluate"):
            self._trace.write("step", place=place, epoch=state.epoch)
        for number, fault in enumerate(self._trace.instructions.faults):
            if (fault["place"], fault["rank"]) == (place, args.process_index):
                self._cause_once(number, fault)

    def _begin(self, args: Any, state: Any) -> None:
        self._training += 1
        self._is_over = False
        args.push_to_hub = (
            False  # Each save would replace the user's model with a barely trained one.
        )
        batch = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
        self._trace.write(
            "setup", training=self._training, step=state.global_step, global_batch=batch
        )
        # The script may resume a checkpoint of its own, and a restart begins later than the first attempt.
        setups = (row for row in read_trace(self._trace.directory) if row["kind"] == "setup")
        first_step = min(row["step"] for row in setups if row["training"] == self._training)
        assert self._trace.instructions.finish_step is not None
        self._last_step = first_step + self._trace.instructions.finish_step
        if args.device.type == "cuda":
            torch = sys.modules["torch"]
            torch.use_deterministic_algorithms(True, warn_only=True)
            torch.backends.cudnn.benchmark = False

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
    after_import("transformers.trainer_callback", TrainingWatcher(trace).install)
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
