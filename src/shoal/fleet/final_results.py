"""Write what a training loop leaves behind: its finish event, its last checkpoint and the final model.

The checkpoint and the model are written at the same time, straight from the live tensors. The script goes on
once both can be read. The other workers keep their state until then, in case the writer is killed.
"""

from __future__ import annotations

import logging
import os
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

from shoal._support.saved_files import find_saved_files
from shoal._support.worker_env import worker_env
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import ResumableStop
from shoal.fleet.checkpoint.earlier_files import download_remaining_files
from shoal.fleet.checkpoint.final_claim import FinalClaim
from shoal.fleet.checkpoint.model_file import write_final_weights
from shoal.fleet.session import Lifecycle
from shoal.fleet.state.parts import save_parts
from shoal.fleet.state.progress import StopPoint
from shoal.fleet.state.records import RANKS
from shoal.fleet.strategies.base import SyncStrategy

_log = logging.getLogger(__name__)


class FinalResults:
    """The finish event, the final checkpoint and the final model of a loop.

    Attributes:
        is_pending: set by a ``break``, until the script shows that no exception caused it.
        write_error: why the disk did not take the final model, unless the launcher was told.
    """

    def __init__(self, strategy: SyncStrategy) -> None:
        self._strategy = strategy
        self._session = strategy.session
        self.is_pending = False
        self.write_error = ""
        self._state_at_leave: dict[str, Any] | None = None
        self.sharded_files = None
        if self._session.executor.sharded is not None:
            from shoal.fleet.session.sharded_files import ShardedModelFiles

            self.sharded_files = ShardedModelFiles(self._session)
        self._is_checkpointed = False
        self._objects_at_stop: dict[str, Any] = {}
        self._final_claim: FinalClaim | None = None
        # Shards stand in for each other in every checkpoint, and groups have no common final barrier.
        has_one_writer = self._session.executor.sharded is None and not worker_env.has_groups
        if has_one_writer and worker_env.is_launched and self._session.checkpoints is not None:
            self._final_claim = FinalClaim(self._session.checkpoints.directory)

    def announce(self) -> None:
        """On the writer, make the others wait for the results. Call this before the final barrier."""
        member = self._session.member
        if self._final_claim is not None and member.is_writer and not member.is_alone:
            self._final_claim.announce()

    def checkpoint_stopped_epoch(self) -> None:
        """Write the final checkpoint before the rest of the body, which a resume runs again.

        A sync rule's final checkpoint has to follow its final exchange. It gets the registered
        objects as they are now.
        """
        session = self._session
        if session.checkpoints is None:
            return
        if not session.member.writes_checkpoints:
            if session.executor.sharded is not None:
                session.saver.back_up_checkpoint()
                self._is_checkpointed = session.checkpoints.has_step(session.progress.step)
        elif session.rounds is None:
            with session.saver.writing_final_checkpoint():
                pass
            self._is_checkpointed = session.checkpoints.has_step(session.progress.step)
        else:
            session.rank_state.collect_for_checkpoint()
            ranks = save_parts(part for part in session.worker_state.parts if part.name == RANKS)
            self._objects_at_stop = copy_to_host(session.worker_state.save_script_parts() | ranks)

    def hold(self) -> None:
        """Keep the final state for ``close``: the script may change the model before then."""
        session = self._session
        self.is_pending = True
        session.rank_state.hand_over(
            has_survivors=session.member.has_left and session.world.survivors > 0
        )
        if (
            session.member.lifecycle is not Lifecycle.LEAVE_AT_NEXT_CALL
            and session.member.writes_checkpoints
        ):
            try:
                self.claim()
            except ResumableStop as stop:
                # Python would ignore the error, since a `break` only discards the generator.
                _log.error("%s", stop)
                os._exit(stop.exit_code)
            self._state_at_leave = session.checkpoints and session.saver.take_checkpoint(
                share_frozen=False
            )
            self._fetch_earlier_files()
        session.steps.report("user")

    def _fetch_earlier_files(self) -> None:
        """The code after the loop may load what an earlier primary has saved."""
        if (saved := find_saved_files()) is not None:
            with self._session.recorder.busy():
                download_remaining_files(saved)

    def claim(self) -> None:
        """Make sure that no other supervisor's primary writes the results and runs the final code too."""
        session = self._session
        if (supervisor := session.world.supervisor_client) is not None:
            try:
                with session.recorder.busy():
                    supervisor.claim_results(session.progress.step)
            except ResumableStop:
                session.checkpoint_before_stop()
                raise

    def write(self) -> None:
        """Write the finish event, the final checkpoint and the final model, or wait for those who do."""
        session = self._session
        state = self._state_at_leave
        is_held = self.is_pending  # Only the writers have kept the state from before the `break`.
        self.drop()
        has_model = self._strategy.is_primary and self._strategy.is_run_over
        outcome: dict[str, object] = {}
        if session.member.writes_checkpoints:
            self._report_finish()
            outcome = self._write_files(state, with_model=has_model)
        elif session.executor.sharded is not None:
            if not (self._is_checkpointed or is_held):
                session.saver.back_up_checkpoint()
            outcome = self._write_model_or_shard(with_model=has_model)
        elif session.member.lifecycle is Lifecycle.FINISHED and not is_held:
            outcome = self._stand_in_for_writer()
        self._is_checkpointed = False
        self._objects_at_stop = {}
        if session.member.lifecycle is Lifecycle.FINISHED:
            self._fetch_earlier_files()
        if worker_env.is_launched:
            session.world.event({"kind": "loop_end", **outcome})
        session.steps.report("user")

    def _report_finish(self) -> None:
        session = self._session
        if self._strategy.is_run_over and session.member.is_writer:
            row: dict[str, Any] = {
                "step": session.progress.step,
                "samples": session.progress.cursor,
            }
            # The script's end needs every member's shard.
            if session.executor.sharded is not None and session.membership is not None:
                row["holders"] = list(session.membership.names)  # only for the supervisor
            session.recorder.event({"kind": "finish", **row})

    def _write_files(self, state: dict[str, Any] | None, *, with_model: bool) -> dict[str, object]:
        """Write ``state``, by default the present one. Return what the launcher has to know of the model."""
        saver = self._session.saver
        with nullcontext() if self._final_claim is None else self._final_claim.holding():
            if self._objects_at_stop:
                state = state or saver.take_checkpoint()
                state["extra"].update(self._objects_at_stop)
            with nullcontext() if self._is_checkpointed else saver.writing_final_checkpoint(state):
                return self._write_model_or_shard(with_model=with_model)

    def _stand_in_for_writer(self) -> dict[str, object]:
        session = self._session
        if self._final_claim is None or session.checkpoints is None:
            return {}
        with session.recorder.busy():
            if not self._final_claim.wait_or_take_over():
                return {}
        self.claim()
        # After a stop in mid-epoch, the writer has stored the state from before the epoch's end.
        is_stopped = session.progress.stopped is StopPoint.IN_EPOCH
        self._is_checkpointed = is_stopped and session.checkpoints.has_step(session.progress.step)
        return self._write_files(None, with_model=True)

    def _write_model_or_shard(self, *, with_model: bool) -> dict[str, object]:
        if with_model and (run_dir := self._session.recorder.run_dir) is not None:
            return {"model_error": self._try_model(run_dir / "model.safetensors")}
        if self.sharded_files is not None:
            with suppress(OSError, ResumableStop):  # The primary reports a missing shard.
                self.sharded_files.write("the end", None)
        return {}

    def _try_model(self, path: Path) -> str:
        """Return why the final model could not be written, or "". The script may still save it elsewhere."""
        self.write_error = ""
        try:
            self._write_model(path)
        except Exception as error:
            text = f"Could not write the final model {path}: {error}"
            _log.warning("%s", text)
            if isinstance(error, OSError) and not worker_env.is_launched:
                self.write_error = text
            return text
        return ""

    def _write_model(self, path: Path) -> None:
        if self.sharded_files is None:
            write_final_weights(self._strategy.output_model(None, exchange=False), path)
        else:
            self.sharded_files.write("the end", partial(write_final_weights, path=path))

    def drop(self) -> None:
        """Forget what :meth:`hold` has kept."""
        self.is_pending = False
        self._state_at_leave = None

    def skip_final_model(self) -> None:
        """Tell the launcher that no final model is due: only ``epochs``, ``steps`` and ``stop`` write one."""
        if worker_env.is_launched:
            self._session.world.event({"kind": "loop_end", "model_error": ""})
