"""The files of a Hugging Face ``Trainer`` whose ranks restart: its directories and its best checkpoint.

:mod:`shoal.trainers.files` takes the logs and the saves back.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from shoal._support.saved_files import find_saved_files
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.fleet.checkpoint import bucket_files
from shoal.fleet.checkpoint.earlier_files import download_remaining_files
from shoal.frameworks.hugging_face.checkpoints import BestCheckpoint, limit_bucket
from shoal.frameworks.hugging_face.directories import TrainerDirectories
from shoal.frameworks.hugging_face.secrets import save_without_secrets
from shoal.trainers.files import find_run_files

if TYPE_CHECKING:
    from shoal.trainers.peers import Peers


class _Best(NamedTuple):
    """Rank 0's best checkpoint.

    Attributes:
        name: Its path from the output directory, which may differ between the machines.
        metric: The best metric when it was saved. A later evaluation without a save may be better.
    """

    name: str
    metric: float | None


class TrainerFiles:
    """The files of one ``train()`` call. Create it on all ranks, before the loop is entered.

    It moves the trainer to the directories of the training's first attempt.

    Args:
        saved: Each rank's :meth:`state` in the checkpoint that the training resumes from, if any.
        is_past: Whether a later training of the script has the newest checkpoint. This one then counts as
            a part of the set-up, and the later one takes the files back.
    """

    def __init__(
        self,
        trainer: Any,
        peers: Peers,
        saved: list[dict[str, Any]] | None,
        *,
        is_past: bool = False,
    ) -> None:
        self._trainer = trainer
        self._peers = peers
        self._saved = saved
        self._is_past = is_past
        self._files = find_run_files()
        self._directories = TrainerDirectories(trainer, rank=peers.rank)
        self._best = _Best(*saved[0]["best"]) if saved and saved[0]["best"] else None
        save_without_secrets()
        self._files.follow_first_attempt(peers, self._directories, saved)
        self._directories_state = self._directories.state_dict()

    @property
    def _output_dir(self) -> Path:
        return Path(self._trainer.args.output_dir)

    @property
    def _step_save(self) -> Path:
        return self._output_dir / f"{PREFIX_CHECKPOINT_DIR}-{self._trainer.state.global_step}"

    def state(self) -> dict[str, Any]:
        """Return this rank's part of a mark, as JSON values."""
        best = self._best and list(self._best)
        return {**self._files.state(), "directories": self._directories_state, "best": best}

    def begin(self) -> None:
        """Take the files back to the mark. Collective, after the hooks that a restart repeats."""
        # TensorBoard's callback chooses its directory in `on_train_begin`.
        self._directories_state = self._directories.state_dict()
        if not self._is_past:
            step = self._trainer.state.global_step
            self._files.begin(self._peers, self._saved, step, self._step_save)
        if (checkpoint := self._use_best()) is None or self._is_past:
            return
        self._share(checkpoint)
        if self._peers.rank == 0:
            checkpoint.adopt()
            checkpoint.warn_if_missing()

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Enclose the framework's own save on all ranks, so that it can be undone."""
        with nullcontext() if self._is_past else self._files.saves.recording(self._output_dir):
            yield

    def after_save(self) -> None:
        """Keep the best checkpoint on every disk, and limit those in the bucket. Collective."""
        if self._is_past:
            return
        # No mark names an older one any more. Until the next mark, the run may go back to this one.
        if self._best is not None:
            self._locate(self._best).remove_older_copies()
        # A rank that does not see rank 0's disk has not noticed a new best checkpoint.
        previous = self._best
        best = self._peers.gather(self._identify_best())[0]
        self._best = None if best is None else _Best(*best)
        checkpoint = self._use_best()
        if checkpoint is not None and self._best != previous:
            self._share(checkpoint)
            self._name_best(checkpoint)
        if self._peers.is_first_on_disk:
            self._files.saves.release_replaced()
        if self._peers.rank == 0:
            self._limit_bucket(str(self._step_save))

    def note_checkpoint(self) -> None:
        """Say that shoal has written a checkpoint of the last mark."""
        if not self._is_past:
            self._files.saves.note_checkpoint()

    def finish(self) -> None:
        """Give every rank the best model, which ``Trainer`` is about to load. Collective."""
        args, state = self._trainer.args, self._trainer.state
        is_primary = self._peers.rank == 0
        if is_primary and not self._is_past:
            download_remaining_files(find_saved_files())
        if (checkpoint := self._use_best()) is None:
            return
        self._share(checkpoint)
        if self._is_past:  # A later training may have replaced it, and has the weights that count.
            content, directory = checkpoint.find()
            if directory != checkpoint.path or not content:
                state.best_model_checkpoint = str(directory) if content else None
            return
        checkpoint.remove_older_copies()
        self._name_best(checkpoint)
        # With a limit of 1, Trainer compares each checkpoint with the best, and deletes the last one.
        if args.load_best_model_at_end or (is_primary and args.save_total_limit == 1):
            directory = checkpoint.collect(is_primary=is_primary)
            if directory != checkpoint.path:
                state.best_model_checkpoint = str(directory)
        if is_primary:
            self._limit_bucket()

    def close(self) -> None:
        """Call it when ``train()`` returns or raises."""
        self._files.logs.flush()

    def _identify_best(self) -> list[Any] | None:
        """One that the script has resumed from may be outside the output directory, and is left alone."""
        state = self._trainer.state
        path = state.best_model_checkpoint
        if path is None or not Path(path).is_relative_to(self._output_dir):
            return None
        name = str(Path(path).relative_to(self._output_dir))
        if self._best is not None and self._best.name == name:
            return list(self._best)
        metric = state.best_metric if Path(name).name == self._step_save.name else None
        return [name, None if metric is None else float(metric)]

    def _locate(self, best: _Best) -> BestCheckpoint:
        return BestCheckpoint(self._output_dir / best.name, best.metric)

    def _use_best(self) -> BestCheckpoint | None:
        """Name the best checkpoint in the trainer's state, as ``Trainer`` would on a shared disk."""
        if self._best is None:
            return None
        path = os.path.join(self._trainer.args.output_dir, self._best.name)
        self._trainer.state.best_model_checkpoint = path
        return self._locate(self._best)

    def _share(self, checkpoint: BestCheckpoint) -> None:
        """Send it to the machines that do not see it. Collective."""
        peers = self._peers
        content, directory = checkpoint.find()
        contents = peers.gather(int(content))
        if min(contents) == max(contents):
            return
        source = contents.index(max(contents))
        # Machines may share the run directory, but not the output directory.
        is_first_here = peers.is_first_on_disk or os.environ.get("LOCAL_RANK") == "0"
        if content < max(contents) and is_first_here:
            checkpoint.create_copy(lambda copy: peers.send_directory(source, copy, True))
        else:
            peers.send_directory(source, directory, False)
        peers.gather(None)

    def _name_best(self, checkpoint: BestCheckpoint) -> None:
        """Tell ``shoal status`` which checkpoint in the bucket is the best so far."""
        if worker_env.bucket_url and self._peers.rank == 0:
            trainer_link.record("best_checkpoint", key=bucket_files.name_key(checkpoint.path))

    def _limit_bucket(self, *protected: str) -> None:
        args, state = self._trainer.args, self._trainer.state
        kept = [*protected, state.best_model_checkpoint]
        limit_bucket(self._output_dir, args.save_total_limit, kept, state.global_step)
