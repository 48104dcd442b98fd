"""A worker's connection to the supervisor while its script has not called shoal.

It fetches torchrun's variables, and reports what decides the run's mode. In restart mode it stays for
the whole run, and reports the script's exception, and its optimizer steps or its adapted trainer's progress.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib
import itertools
import logging
import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal._support.first_use import on_first_use
from shoal._support.import_watch import after_import
from shoal._support.patches import Patch, Undo
from shoal._support.rank_reads import early_reads, watch_reads
from shoal._support.setup_end import end_setup
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.errors import ResumableStop, ShoalError, UsageError
from shoal.launcher.checkpoint_pattern import CheckpointPattern
from shoal.launcher.drain import count_pending_bytes
from shoal.launcher.size_placeholders import ACCUMULATION, fill_placeholders
from shoal.launcher.worker import script_traits
from shoal.launcher.worker.generators import separate_generators
from shoal.launcher.worker.length_groups import keep_length_groups
from shoal.launcher.worker.ports import reserve_port

if TYPE_CHECKING:
    from shoal.distributed.control.client import BackgroundCaller, ControlClient

_log = logging.getLogger(__name__)

_REPORT_SECONDS = 0.25
_AWAITED_REPORT_SECONDS = 0.02  # while a scripted event waits for a trainer's step
_RETRY_SECONDS = 1.0
# A trainer's rank waits no longer for a supervisor, which may be gone, before it saves or exits.
_LAST_CALL_SECONDS = 2.0
_MAX_TRACEBACK_CHARACTERS = 1 << 16
_TIMES_PER_REPORT = 1000
_PROCESS_GROUP = Patch(
    "`torch.distributed.init_process_group`",
    active="Under `shoal run`",
    purpose="A script that has not called shoal gets restart mode. In one that has, a call with the "
    "launcher's address acts as `shoal.init_process_group()`.",
)
_STEPS = Patch(
    "A hook after the step of every optimizer",
    active="Under `shoal run`, until the script calls shoal",
    purpose="Shows the progress of a script in restart mode, and whether it hangs.",
)


class ScriptLink:
    """The link of this process. A fork server creates it, and each worker then calls :meth:`start`.

    Attributes:
        uses_shoal: The run is elastic, or this worker's script has called shoal.
        is_restart_mode: The script has torch's own process group, or the user has declared that mode.
        writes: How often the script has written to its standard output or error.
        on_first_step: Called after the first optimizer step of a script that has not called shoal.
    """

    def __init__(self) -> None:
        self.uses_shoal = False
        self.is_restart_mode = False
        self.writes = 0
        self.on_first_step: list[Callable[[], None]] = []
        self._pid: int | None = None
        self._seed: int | None = None
        self._port: str | None = None
        self._is_rank_zero = False
        self._steps = 0
        self._reported_steps = 0
        self._step_times: deque[tuple[int, float]] = deque(maxlen=_TIMES_PER_REPORT)
        self._has_compiled_steps = False
        self._schedule_counts_workers = False
        self._adaptable_framework = ""
        self._optimizer_id: int | None = None
        self._stepped_parts: set[int] = set()
        self._send_claims: Callable[[], None] = lambda: None
        self._stop_noting_reads: Undo = lambda: None
        self._stop_counting: Undo = lambda: None
        self._reporter: BackgroundCaller | None = None
        self._events: list[dict[str, object]] = []
        self._sent_events = 0
        self._report_numbers = itertools.count()
        self._pending_bytes = 0

    @property
    def resumes_itself(self) -> bool:
        """Whether the run is in restart mode, and no adapter looks after the script's files."""
        return self.is_restart_mode and not worker_env.restarts_trainer

    @property
    def may_be_unported(self) -> bool:
        """Whether this is a worker whose script has not called shoal."""
        return self._pid is not None and not self.uses_shoal

    @property
    def _is_watching(self) -> bool:
        """A fork of the worker, such as a data loader's, does not speak for it."""
        return self._pid == os.getpid() and not self.uses_shoal

    def watch_process_group(self, module: Any) -> None:
        """Wrap the function in ``distributed_c10d``, and the copies that torch's other modules have made."""
        create = module.init_process_group

        @functools.wraps(create)
        def init_process_group(*args: Any, **kwargs: Any) -> Any:
            if self._is_watching:
                self._ask_to_continue("process_group")
                self._enter_restart_mode()
            elif self._pid == os.getpid() and self._uses_given_address(*args, **kwargs):
                # A fixed group would not admit a replacement.
                importlib.import_module("shoal").init_process_group()
                # This is now shoal's replacement, which only notes the backend.
                return sys.modules["torch.distributed"].init_process_group(*args, **kwargs)
            return create(*args, **kwargs)

        for name, holder in list(sys.modules.items()):
            is_torchs = name.startswith("torch.distributed")
            if is_torchs and getattr(holder, "__dict__", {}).get("init_process_group") is create:
                _PROCESS_GROUP.set(holder, "init_process_group", init_process_group)

    def _uses_given_address(
        self, backend: object = None, init_method: str | None = None, *args: Any, **options: Any
    ) -> bool:
        """Return whether these arguments of ``init_process_group`` would connect to rank 0's store."""
        is_given = self._port is not None and os.environ.get("MASTER_PORT") == self._port
        return is_given and init_method in (None, "env://") and options.get("store") is None

    def start(self, seed: int | None, arguments: list[str]) -> list[str]:
        """Set torchrun's variables, and return the script's ``arguments`` as this start needs them."""
        self._pid = os.getpid()
        self._seed = seed
        address = worker_env.advertised_host
        port = reserve_port("")
        while not (reply := self._call("variables", address=address, port=port)):
            pass
        os.environ.update(reply["variables"])
        self._port = reply["variables"].get("MASTER_PORT")
        self._is_rank_zero = reply["variables"].get("RANK") == "0"
        on_first_use.append(self._note_use)
        self.uses_shoal = reply["mode"].startswith("elastic")
        for framework in ("transformers", "lightning"):
            note_import = functools.partial(self._note_adapter, framework)
            after_import(f"shoal.integrations.{framework}", note_import)
        self._stop_noting_reads = watch_reads(early_reads)
        if not self.uses_shoal:
            after_import("torch.optim.optimizer", self._count_steps)
        if reply["mode"] == "restart":
            self._enter_restart_mode()
        if pattern := reply.get("claimed_pattern"):
            self._claim_checkpoints(pattern)
        if first := reply.get("order_accumulation"):
            present = int(reply["placeholders"][ACCUMULATION])
            after_import("transformers.trainer", lambda m: keep_length_groups(m, first, present))
        # This adapter has to keep Accelerate from creating a process group, before it is called.
        after_import("shoal.ports.accelerate.run", lambda _module: self._become_elastic())
        arguments = [*arguments, *reply["arguments"]]
        return [fill_placeholders(argument, reply["placeholders"]) for argument in arguments]

    def _claim_checkpoints(self, pattern: str) -> None:
        from shoal.launcher.worker.checkpoint_claims import CheckpointClaims

        control = worker_env.control_address, worker_env.token
        self._send_claims = CheckpointClaims(CheckpointPattern(pattern, Path.cwd()), *control).send

    def _note_adapter(self, framework: str, _module: object) -> None:
        """Have the run start again with ``--adapt``, which has to precede the script's set-up."""
        if self._is_watching and not worker_env.is_adapted:
            self._ask_to_continue("imports_adapter", framework=framework)

    def _note_use(self) -> None:
        if worker_env.restarts_trainer:
            raise UsageError(
                f"The script calls shoal as a port does, but its {worker_env.adapted_framework} "
                "Trainer runs its own loop on torch's process group. Remove that call, such as "
                "shoal.init_process_group(). For a port, remove --adapt and the adapter's import."
            )
        self._become_elastic()
        self._stop_noting_reads()

    def _become_elastic(self) -> None:
        if worker_env.restarts_trainer:
            return  # Importing another adapter is no use of it.
        if self._is_watching:
            # The call of shoal that follows explains why the supervisor does not answer.
            with contextlib.suppress(ResumableStop):
                self._ask_to_continue("calls_shoal")
        self.uses_shoal = True
        self._stop_counting()

    def _enter_restart_mode(self) -> None:
        from shoal.distributed.control.client import BackgroundCaller

        if self.is_restart_mode:
            return
        self.is_restart_mode = True
        self._stop_noting_reads()
        label = os.environ[
            "RANK"
        ]  # A trainer's set-up must draw the same numbers at every restart.
        if worker_env.restarts_trainer:
            trainer_link.record = self._record_event
            trainer_link.flush = self._flush_trainer
        else:
            end_setup()  # The script's own resume decides what becomes of its files.
            label += f" {worker_env.name}"
            after_import("accelerate.scheduler", self._watch_scheduler)
        # With 1, NCCL's watchdog would end a trainer's survivor before it has written its checkpoint.
        os.environ.setdefault(
            "TORCH_NCCL_ASYNC_ERROR_HANDLING", "0" if worker_env.restarts_trainer else "1"
        )
        if self._seed is not None:
            separate_generators(self._seed, label)
        self._reporter = BackgroundCaller(self._connect(), self._report, self._flush)

    def _watch_scheduler(self, module: Any) -> None:
        def on_found() -> None:
            self._schedule_counts_workers = True

        script_traits.watch_accelerate_scheduler(module, on_found)

    def _count_steps(self, module: Any) -> None:
        def count(optimizer: object, _args: object, _kwargs: object) -> None:
            # A counter in compiled code would make it compile again at every step.
            if sys.modules["torch"].compiler.is_compiling():
                self._has_compiled_steps = True
                return
            if self._optimizer_id is None:
                self._optimizer_id = id(optimizer)
                self._warn_if_alone()
                self._note_trainer()
                for callback in self.on_first_step:
                    callback()
            if id(optimizer) == self._optimizer_id and self._begins_step(optimizer):
                self._step_times.append((self._steps + 1, time.time()))
                self._steps += 1
            else:
                self.writes += 1  # It shows that the script is alive, but is no further step.

        def show_life(*_args: object) -> None:
            if not sys.modules["torch"].compiler.is_compiling():
                self.writes += 1

        if not self.uses_shoal:
            # An adapted trainer counts its own steps.
            on_step = show_life if worker_env.restarts_trainer else count
            hook = module.register_optimizer_step_post_hook(on_step)
            self._stop_counting = _STEPS.track(hook.remove)

    def _note_trainer(self) -> None:
        from shoal.launcher.worker.trainers import find_running_trainer

        if (running := find_running_trainer()) is not None and running.is_adaptable:
            self._adaptable_framework = running.framework

    def _begins_step(self, optimizer: Any) -> bool:
        """DeepSpeed's ZeRO steps its optimizer once per part of the model, so a step ends when one repeats."""
        if "deepspeed" not in sys.modules:
            return True
        parts = {id(first) for group in optimizer.param_groups for first in group["params"][:1]}
        if self._stepped_parts and self._stepped_parts.isdisjoint(parts):
            self._stepped_parts |= parts
            return False
        self._stepped_parts = parts
        return True

    def _warn_if_alone(self) -> None:
        size = int(os.environ.get("WORLD_SIZE", "1"))
        if not self._is_watching or sys.modules["torch"].distributed.is_initialized():
            return
        if size > 1:
            _log.warning(
                "The script has taken an optimizer step without a process group and without "
                "shoal.init, so each of the %d workers trains its own copy. Call one of them before "
                "training, or run with --workers 1.",
                size,
            )
        elif not self.is_restart_mode:
            _log.warning(
                "The script has taken an optimizer step without shoal.init, so a failure would start it "
                "again at step 0. Pass --resume-args if it has its own checkpoints."
            )

    def keep_exit_code(self) -> None:
        """After the script's failure, ignore the signal that the exits of a trainer's other ranks cause."""
        if worker_env.restarts_trainer and self._is_watching:
            from shoal.distributed.control.failover import SUPERVISOR_LOST_SIGNAL

            signal.signal(SUPERVISOR_LOST_SIGNAL, signal.SIG_IGN)

    def report_error(self, traceback: str) -> None:
        """Tell the supervisor of the script's exception, before the exit makes the peers fail too."""
        if not (self.is_restart_mode and self._is_watching):
            return
        body = {"traceback": traceback[-_MAX_TRACEBACK_CHARACTERS:]}
        if worker_env.restarts_trainer:
            with self._calling_briefly() as client:
                client.call("script_error", body | {"name": worker_env.name})
        else:
            with contextlib.suppress(ShoalError):
                self._call("script_error", **body)

    def close(self) -> None:
        """Report the last steps."""
        if self._reporter is not None and self._pid == os.getpid():
            self._reporter.close()

    def _report(self, client: ControlClient, *, is_last: bool = False) -> float:
        from shoal.distributed.control.failover import check_lease

        if worker_env.restarts_trainer:
            if not is_last:
                check_lease()
            is_awaited = self._report_trainer(client)["is_awaited"]
            return _AWAITED_REPORT_SECONDS if is_awaited else _REPORT_SECONDS
        check_lease()
        self._send_claims()
        steps = self._steps
        body = {"name": worker_env.name, "steps": steps, "writes": self.writes}
        if self._is_rank_zero:
            times = self._step_times.copy()
            body |= {
                "times": [at for step, at in times if self._reported_steps < step <= steps],
                "has_compiled_steps": self._has_compiled_steps,
                "handles_sigterm": script_traits.handles_sigterm(),
                "schedule_counts_workers": self._schedule_counts_workers,
                "adaptable_framework": self._adaptable_framework,
            }
        elif is_last:  # Rank 0 may have been killed before its report.
            body["times"] = [at for step, at in self._step_times.copy() if step <= steps]
        client.call("script_progress", body)
        self._reported_steps = steps
        return _REPORT_SECONDS

    def _record_event(self, kind: str, /, **fields: object) -> None:
        self._events.append({"kind": kind, "time": time.time(), **fields})
        if self._reporter is not None:
            self._reporter.wake()

    def _report_trainer(self, client: ControlClient) -> dict[str, Any]:
        """Any thread may call this. The supervisor ignores events that it has, and older progress."""
        name = worker_env.name
        first = self._sent_events
        if rows := self._events[first:]:
            client.call("event", {"name": name, "first": first, "rows": rows})
            self._sent_events = first + len(rows)
        number = next(self._report_numbers)
        progress = dataclasses.asdict(trainer_link.progress)
        if progress["is_saving"]:  # A checkpoint that grows shows that its writer does not hang.
            pending_bytes = count_pending_bytes(worker_env.require_run_dir())
            self.writes += pending_bytes != self._pending_bytes
            self._pending_bytes = pending_bytes
        body = {"name": name, "number": number, "writes": self.writes, "progress": progress}
        return client.call("trainer_progress", body)

    def _flush_trainer(self) -> None:
        if self._is_watching:
            with self._calling_briefly() as client:
                self._report_trainer(client)

    @contextlib.contextmanager
    def _calling_briefly(self) -> Iterator[ControlClient]:
        from shoal.distributed.control.client import ControlClient

        client = ControlClient(worker_env.control_address, worker_env.token, _LAST_CALL_SECONDS)
        with contextlib.closing(client), contextlib.suppress(OSError, ShoalError):
            yield client

    def _flush(self, client: ControlClient) -> None:
        with contextlib.suppress(OSError, ShoalError):
            self._report(client, is_last=True)

    def _ask_to_continue(self, route: str, **body: object) -> None:
        """Report an event. If this worker may not continue, it waits here for the supervisor to end it."""
        while not self._call(route, **body)["may_continue"]:
            time.sleep(_RETRY_SECONDS)

    def _connect(self) -> ControlClient:
        from shoal.distributed.control.client import ControlClient

        return ControlClient(worker_env.control_address, worker_env.token)

    def _call(self, route: str, **body: object) -> dict[str, Any]:
        from shoal.distributed.control.supervisor_client import call_as_worker

        return call_as_worker(self._connect(), worker_env.name, route, **body)
