"""A worker's training state: everything that a joiner receives and a checkpoint holds."""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import torch

from shoal._support import dtensors
from shoal._support.tensors import states_equal
from shoal._support.trees import list_tensors
from shoal._support.warning_log import caveats
from shoal.distributed.base import Position, Tree
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import UsageError
from shoal.fleet.checkpoint.base_weights import (
    BaseWeights,
    InitialWeights,
    fill_base_weights,
    replace_by_digests,
)
from shoal.fleet.checkpoint.frozen import copy_snapshot, list_frozen
from shoal.fleet.checkpoint.resharding import Layout
from shoal.fleet.optim.optimizer import rename_parameters
from shoal.fleet.recovery.object_parts import make_part
from shoal.fleet.recovery.own_buffers import BUFFERS, OwnBuffers
from shoal.fleet.recovery.setup_comparison import RATES, SetupComparison, StateSettings
from shoal.fleet.state.attributes import ChangedAttributes, rename_attributes
from shoal.fleet.state.model import ModelState, check_unchanged, rename_model_entries
from shoal.fleet.state.parts import Origin, Part, PartList, Stateful, save_parts
from shoal.fleet.state.plain_values import InPlaceState
from shoal.fleet.state.progress import EvaluationState, TrainingProgress
from shoal.fleet.state.staging import Staging, unstage
from shoal.fleet.state.weights import (
    WeightOverlay,
    name_parameters,
)
from shoal.fleet.state.wrapper_names import WrapperNames
from shoal.fleet.step.executor import StepExecutor
from shoal.fleet.step.rank_buffers import RankBuffers
from shoal.migrate.states import FORMAT

logger = logging.getLogger(__name__)

PLAIN_LOOP = "plain loop"
"""The registered name of a plain loop's gradients and loss scale."""
_ATTRIBUTES = "shoal.attributes"


class CheckpointSource(Protocol):
    """Provides the state to resume from when no peer has one."""

    @property
    def directory(self) -> Path:
        """Where checkpoints are written, and copies of the state are staged."""
        ...

    def newest_step(self) -> int:
        """Return the step of the newest complete checkpoint, or -1."""
        ...

    def load_at_start(
        self, start: str, find_layout: Callable[[], Layout]
    ) -> dict[str, Tree] | None:
        """Load the newest checkpoint that is not damaged, the same one for all shards of a ``start``."""
        ...


class WorkerState:
    """Implements :class:`shoal.distributed.base.StateHolder` over a model and its optimizer.

    Attributes:
        announced_kind: The kind of collective being announced, or ``""``.
        before_step: The snapshot that an idle worker took before the last step, until its catch-up has
            ended. A worker that is healed from it gets this too.
        base: The frozen weights that a state leaves out if its reader has them.
        begun_epoch: The latest epoch whose loop body has reached its batches. The state includes
            what the code at the top of that body does.
        parts: Everything but the progress, the model and the optimizer.
    """

    def __init__(
        self,
        executor: StepExecutor,
        *,
        progress: TrainingProgress,
        evaluation: EvaluationState,
        checkpoints: CheckpointSource | None,
        settings: StateSettings,
    ) -> None:
        self.executor = executor
        self.device = settings.device
        self.progress = progress
        self.evaluation = evaluation
        self.resumed_from = -1
        self.begun_epoch = -1
        self.before_step: dict[str, Any] | None = None
        self._fleet_resumed_at = -1
        self._checkpoints = checkpoints
        self.settings = dict(settings.compared)
        self.given_seed = settings.given_seed
        self.first_seed = settings.first_seed
        self._batching: dict[str, Any] | None = None
        self._peers_batching: dict[str, Any] | None = None
        self.attributes = ChangedAttributes()
        self.parts = PartList()
        self.own_buffers = OwnBuffers(executor, self.parts)
        self.setup = SetupComparison(executor, self.parts, settings)
        self._add_model_parts()
        self.announced_kind = ""
        self._healed_for: tuple[str, str] = ("", "")
        self._model = ModelState(
            executor.model, executor.reducer.parameters, executor.buffers.reshaped
        )
        executor.managed_optimizer.names = name_parameters(self._model.module)
        self.base = BaseWeights(self._model.module, executor.buffers.list_frozen)
        self._initial_weights = InitialWeights(self._model.module)
        self._receivers_digests: dict[str, str] = {}
        # Where replicas differ, shows the output model in the user's module after training.
        self.overlay = WeightOverlay(self._model.module)
        self.is_training = False
        self.on_training_begin: list[Callable[[], None]] = []
        self._staging: Staging | None = None
        self.staging_directory = checkpoints.directory if checkpoints else None
        # State that arrived before the training loop began, and the model's version counters then.
        self._early_state: tuple[dict[str, Any], list[int]] | None = None

    def _add_model_parts(self) -> None:
        attributes = self.attributes
        self.parts.add(
            Part(
                _ATTRIBUTES, attributes.state_dict, attributes.load_state_dict, origin=Origin.MODEL
            )
        )
        # The rates undo repeated code themselves.
        load_rates = self.executor.rates.load_state_dict
        self.parts.add(
            Part(RATES, self._save_rates, load_rates, origin=Origin.MODEL, is_undone=False)
        )

    def _save_rates(self) -> dict[str, Any]:
        return self.executor.rates.state_dict(self.progress.completed_epochs)

    @contextmanager
    def announcing(self, kind: str) -> Iterator[None]:
        """Label the snapshots taken in this context with the ``kind`` of the next collective."""
        self.announced_kind = kind
        try:
            yield
        finally:
            self.announced_kind = ""

    @property
    def expected_kind(self) -> str:
        """The kind of collective that this worker was just healed for, or ``""``."""
        kind, lineage = self._healed_for
        return kind if lineage == self.progress.lineage else ""

    def forget_expected(self) -> None:
        self._healed_for = ("", "")

    @property
    def is_resumed(self) -> bool:
        """Whether the fleet has resumed from a checkpoint and not stepped since."""
        return self._fleet_resumed_at == self.progress.step > 0

    def register(self, name: str, obj: Stateful, *, per_rank: bool = False, **options: Any) -> None:
        """Add the part of an object. ``options`` are fields of :class:`Part`.

        Raises:
            UsageError: The name is taken, the object has no serializable state, or it cannot be per rank.
        """
        self.parts.check_name(name)
        part = make_part(self.executor, self.device, name, obj, per_rank=per_rank, **options)
        self.parts.add(part)
        if self.is_training:
            self._watch_attributes(part)

    def _watch_attributes(self, part: Part) -> None:
        obj = part.source
        is_exempt = part.runs_hooks or not (part.is_shared and part.is_compared)
        if isinstance(obj, InPlaceState):
            obj.begin_training()
        elif obj is not None and part.origin is Origin.SCRIPT and not is_exempt:
            state = part.save()
            saved = state if isinstance(state, Mapping) else ()
            self.attributes.watch(f"extra.{part.name}", obj, saved=saved)

    def position(self) -> Position:
        """Return how far this state has advanced, for choosing a worker to heal from."""
        self._watch_base()
        offer = -1
        if self.progress.commits < 0 and self._checkpoints is not None:
            offer = self._checkpoints.newest_step()
        position = Position(
            self.progress.commits, self.progress.lineage, offer, base=self.base.identity
        )
        if self.executor.sharded is None:
            may_be_at_start = self.progress.commits < 0 and offer < 0
            if may_be_at_start and self._sends_own_weights:
                return replace(position, weights=self._initial_weights.identify())
            return position
        if self.progress.commits < 0:
            return replace(position, seed=torch.initial_seed())
        return replace(position, epoch=self.progress.completed_epochs)

    @property
    def _sends_own_weights(self) -> bool:
        """Whether a snapshot has the model's weights as they are, and no subclass substitutes others."""
        return True

    def _watch_base(self) -> None:
        if self.executor.sharded is None:  # FSDP replaces a shard's tensors as it gathers them.
            self.base.watch()

    def mark(self) -> tuple[int, int]:
        """Return the committed steps and samples."""
        return self.progress.step, self.progress.cursor

    def bootstrap(self, *, lineage: str = "", seed: int | None = None) -> None:
        """Start the run from the newest checkpoint, or else from this worker's weights."""
        checkpoints = self._checkpoints
        lineage = lineage or uuid.uuid4().hex[:16]
        if checkpoints and (state := checkpoints.load_at_start(lineage, self._find_layout)):
            self._load(state, from_peer=False)
            self.resumed_from = self._fleet_resumed_at = self.progress.step
            self.progress.resume()
            self.forget_expected()
            return
        if self.given_seed is None:  # The script may have set its seed after shoal.init.
            seed = seed if self.first_seed is None else self.first_seed
            self.progress.seed = torch.initial_seed() if seed is None else seed
        self.executor.reducer.reset_layout()
        self.executor.norm.save_baseline()
        self.executor.buffers.save_baseline()
        self.progress.commits = 0
        self.progress.lineage = lineage

    def _find_layout(self) -> Layout:
        live = {"model": self._model.module.state_dict(), "extra": self._save_without_hooks()}
        parameters = {name: p for p, name in self.executor.managed_optimizer.names.items()}
        return Layout(live=live, parameters=parameters)

    def list_state_tensors(self) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Return the parameters and moments that training changes, and the frozen ones. No hook runs."""
        parameters = self.executor.reducer.parameters
        moments = list(getattr(self.executor.optimizer, "state", {}).values())
        trained = list_tensors([moments, [p for p in parameters if p.requires_grad]])
        return trained, list_tensors([p for p in parameters if not p.requires_grad])

    def reserve_staging(self) -> bool:
        """Start to allocate memory for the next checkpoint's snapshot, and return whether it is ready."""
        if (staging := self._staging) is None:
            frozen = set(self._list_frozen())
            state = self._model.module.state_dict()
            model = [value for key, value in state.items() if key not in frozen]
            optimizer = self.executor.managed_optimizer.state_dict()
            tensors = list_tensors([model, optimizer, self._save_without_hooks()])
            staging = Staging(tensors, self.staging_directory)
            self._staging = staging
        return staging.is_ready

    def _list_frozen(self) -> list[str]:
        plain = torch.nn.Module.state_dict  # Another one may have other keys.
        names = list_frozen(self._model.module, buffers=self.executor.buffers.list_frozen())
        for part in self.parts.list_shared(Origin.SCRIPT):
            if isinstance(part.source, torch.nn.Module) and type(part.source).state_dict is plain:
                names += list_frozen(part.source, part.name)
        return names

    def release_staging(self) -> None:
        self._staging = None

    def snapshot(self, *, share_frozen: bool = False) -> dict[str, Tree]:
        """Copy the whole state to host memory.

        A GPU may have no room for a copy, and the threads that write or send it do not use streams.

        Args:
            share_frozen: the copy is for a checkpoint. It refers to large frozen parameters instead of
                copying them, and leaves out non-persistent buffers.
        """
        # The reserved room has none for frozen parameters.
        reserved = self._staging if share_frozen else None
        self.release_staging()
        tree = self._save(for_checkpoint=share_frozen)
        return copy_snapshot(
            tree, share_frozen=share_frozen, directory=self.staging_directory, reserved=reserved
        )

    def snapshot_for(self, receivers: Iterable[Position]) -> dict[str, Tree]:
        """Copy the state for other workers, without the frozen or initial weights that all of them have."""
        receivers = list(receivers)
        if not self.progress.step:
            self._receivers_digests = self._initial_weights.find_shared(
                at.weights for at in receivers
            )
        try:
            with self.base.sending_to(at.base for at in receivers):
                return self.snapshot()
        finally:
            self._receivers_digests = {}

    def snapshot_for_members(self, *, has_run_body: bool) -> dict[str, Tree]:
        """Copy the state for workers that have joined already, without the base that they all have."""
        with self.base.sending_to_members(self.progress.step, has_run_body=has_run_body):
            return self.snapshot()

    def view_checkpoint(self) -> dict[str, Tree]:
        """Return the state for a checkpoint that training waits for. Large tensors are not copied."""
        self.release_staging()
        tree = self._save(for_checkpoint=True)
        return copy_snapshot(
            tree,
            share_frozen=True,
            share_host=True,
            share_gpu=self.executor.sharded is None,  # A shard's writer reads a tensor twice.
            directory=self.staging_directory,
        )

    def _save(self, *, for_checkpoint: bool) -> dict[str, Any]:
        extra = save_parts(self.parts.list_shared(Origin.PROTOCOL, Origin.SCRIPT))
        # Checkpoints leave the non-persistent buffers out, as state_dict does.
        model = self._model.save(with_nonpersistent=not for_checkpoint)
        if self.progress.step:  # By now the script has its schedulers, which need no registration.
            self.executor.rates.finder.search(is_thorough=True)
        extra |= save_parts(self.parts.list_shared(Origin.MODEL))
        tree = {
            "format": FORMAT,
            "coming": self.announced_kind,
            "resumed": self.is_resumed,
            "progress": self.progress.state_dict(),
            "evaluation": self.evaluation.state_dict(),
            **model,
            "frozen": self._list_frozen(),
            "copied_buffers": self.executor.buffers.list_copied(),
            "begun_epoch": self.begun_epoch,
            **self.executor.managed_optimizer.save(),
            **self.executor.save(),
            "settings": self.settings,
            "batching": self._batching,
            "extra": {**self.parts.unclaimed, **extra},
        }
        if self._early_state is not None:
            # The run's frozen parameters are restored only when training begins.
            early = self._early_state[0]
            if early["trainable"] is not None:
                tree |= {key: early[key] for key in ("initially_trainable", "trainable")}
        if self.announced_kind and self.before_step is not None:
            tree["before_step"] = self.before_step
        return replace_by_digests(self.base.omit(tree), self._receivers_digests)

    def restore(self, tree: dict[str, Tree]) -> None:
        """Load a peer's snapshot.

        Raises:
            UsageError: It has another format, model, optimizer, seed, scaling rule or setting.
        """
        if tree["format"] != FORMAT:
            raise UsageError(
                f"A peer's state has format {tree['format']}, and this worker's has format {FORMAT}. "
                "Install the same version of shoal on all machines."
            )
        self._load(tree, from_peer=True)
        before_step: Any = tree.get("before_step", self.before_step)
        self.before_step = before_step if self.progress.catch_up_due else None

    def state_without_step(self) -> dict[str, Tree]:
        """Return ``before_step`` at the present commit. Loading it makes the run repeat the step."""
        assert self.before_step is not None
        now = self.progress.state_dict()
        kept = {key: now[key] for key in ("commits", "lineage", "workers", "stopped")}
        return {**unstage(self.before_step), "progress": self.before_step["progress"] | kept}

    def save_script_parts(self) -> dict[str, Any]:
        """Return the states of the script's shared parts, without a copy."""
        return save_parts(self.parts.list_shared(Origin.SCRIPT))

    def _save_without_hooks(self) -> dict[str, Any]:
        return save_parts(p for p in self.parts.list_shared(Origin.SCRIPT) if not p.runs_hooks)

    def check_storable(self) -> None:
        """Find out now, without a copy, whether :meth:`snapshot` will fail later.

        Raises:
            UsageError: The state holds something that cannot be stored.
        """
        model = self._model.module.state_dict()
        optimizer = self.executor.managed_optimizer.state_dict()
        state = {
            "model": model,
            "optimizer": optimizer,
            "registered": self._save_without_hooks(),
        }
        copy_to_host(state, copy=lambda tensor: tensor)
        model = {name: dtensors.local_part(value) for name, value in model.items()}
        if names := [name for name, v in model.items() if hasattr(v, "__tensor_flatten__")]:
            logger.warning(
                "The model's %s is a %s, which shoal cannot put in a checkpoint or send to a joiner. "
                "Use plain tensors, or save the model yourself.",
                names[0],
                type(model[names[0]]).__name__,
            )

    def save_model_and_moments(self) -> dict[str, Any]:
        """Return what the script can change in the model and the optimizer's state, without a copy.

        A frozen base is only named.
        """
        self.executor.reshard()
        state = self._model.save_weights()
        base = set(self.base.list_constant(state["model"], self.progress.step))
        return {
            **state,
            "model": {name: value for name, value in state["model"].items() if name not in base},
            "base": sorted(base),
            "optimizer": self.executor.managed_optimizer.state_dict(),
            "trainable": self._model.list_trainable() if self._model.has_trainable_of_run else None,
        }

    def restore_model_and_moments(self, state: Mapping[str, Any]) -> None:
        """Load a copy of :meth:`save_model_and_moments`. The groups' settings stay."""
        self.executor.reshard()
        state = dtensors.unpack(state)
        if state["base"] or self.base.found_late:
            _warn_if_base_changed(self.base, self._model.module, state["base"], self.progress.step)
        with self.base.loading(state["model"]):
            self._model.undo(state)
        managed = self.executor.managed_optimizer
        present = managed.state_dict()
        saved = state["optimizer"] | _select_groups(present)
        if not states_equal(present, saved):  # Loading takes memory for a second set of moments.
            managed.load_state_dict(dtensors.unpack(unstage(saved)), [])
        if state["trainable"] is not None:
            self._model.set_trainable(state["trainable"])

    def load_changed_parts(self, states: Mapping[str, Any]) -> None:
        """Load some parts into a worker that is training, and leave those alone that are equal."""
        parts = [part for part in self.parts if part.name in states]
        for part in parts:
            if part.origin is not Origin.MODEL:
                part.load_if_different(states[part.name])
        for part in parts:
            if part.origin is Origin.MODEL:
                part.load(states[part.name])

    @property
    def has_loop_state(self) -> bool:
        """Whether the user's loop is known to change anything in :meth:`loop_state`."""
        return bool(
            self._model.list_trainable() != self._model.initially_trainable
            or self.executor.rates.is_user_owned
            or self.parts.list_shared(Origin.SCRIPT)
            or self.executor.managed_optimizer.added_groups()
        )

    def loop_state(self, *, with_weights: bool) -> dict[str, Any]:
        """Copy what the user's loop can change, for a worker whose replica may differ from this one."""
        state = self.executor.managed_optimizer.save()
        if not with_weights:
            state["optimizer"] = _select_groups(state["optimizer"])
        state |= {
            "extra": save_parts(self.parts.list_shared(Origin.SCRIPT, Origin.MODEL)),
            "trainable": self._model.list_trainable(),
            "parameters": self.executor.reducer.parameters if with_weights else [],
        }
        return copy_to_host(state)

    @torch.no_grad()
    def load_loop_state(self, state: dict[str, Any]) -> None:
        managed = self.executor.managed_optimizer
        optimizer = managed.state_dict() | state["optimizer"]
        managed.load_state_dict(optimizer, self._find_missing_groups(state))
        managed.base_lrs[: len(state["base_lrs"])] = state["base_lrs"]
        self._model.set_trainable(state["trainable"])
        parameters = self.executor.reducer.parameters
        for parameter, value in zip(parameters, state["parameters"], strict=False):
            parameter.copy_(value)
        self.load_changed_parts(state["extra"])

    def begin_training(self) -> None:
        """Undo setup code that ran over the state of a resumed or joined run.

        Reading ``fleet.is_primary`` already loads the run's state. A script that then loads
        pretrained weights or freezes layers, or initializes a registered average, would reset this worker
        to the start of the run.
        """
        if self.is_training:
            return
        early = self._early_state
        self._early_state = None
        self.is_training = True
        self._watch_base()
        for callback in self.on_training_begin:
            callback()
        self.attributes.watch_model(self._model.module)
        for part in self.parts:
            self._watch_attributes(part)
        if early is None:
            self._model.note_initial_state()
            return
        state, versions = early
        state = self._match_wrappers(state)  # The set-up may have compiled a part since then.
        self.executor.rates.undo_setup()
        self._model.resume_trainable(state)
        # Load again only what the script has registered itself, and what is equal on all ranks. The other
        # parts, which these three options mark, are schedulers and a framework's state.
        declared = [p for p in self.parts.list_shared(Origin.SCRIPT) if p.on_unequal is None]
        names = {PLAIN_LOOP, *(p.name for p in declared if p.is_compared and p.is_copied_each_step)}
        with self.own_buffers.keeping():
            self.load_changed_parts({k: v for k, v in state["extra"].items() if k in names})
            has_undone = self._model.undo_setup(self.own_buffers.put_frozen(state), versions)
        if has_undone:
            # A joiner repeats the set-up of the run's start. A resume may have been given new weights.
            report = logger.warning if self.is_resumed else caveats.info
            report(
                "Ignored the weights that the script set before training, because the run continues "
                "from step %d. To change the weights of a run in progress, do so inside the loop.",
                self.progress.step,
            )

    def check_batching(self, own: dict[str, Any]) -> None:
        """Raise UsageError if this worker joined mid-epoch with other batch sizes than its peers."""
        self.begin_training()
        self.attributes.record_modes(self.begun_epoch)
        if self._peers_batching is not None and self.progress.offset:
            _check_same_settings(own, self._peers_batching)
        self._batching, self._peers_batching = own, None

    def _load(self, tree: dict[str, Tree], *, from_peer: bool) -> None:
        is_member = from_peer and self.progress.commits >= 0
        state: Any = fill_base_weights(
            dtensors.unpack(tree), self._model.module, is_member=is_member
        )
        state = self._match_wrappers(state)
        executor, progress = self.executor, self.progress
        self.setup.check_seed(state)
        self._model.match(state)
        if from_peer:
            _check_same_settings(self.settings, state["settings"])
        self.setup.check_scaling(
            state, from_peer=from_peer
        )  # Its default follows from the settings.
        missing_groups = self._find_missing_groups(state)
        if from_peer and progress.commits < 0 and not state["progress"]["step"]:
            self.setup.warn_about_copies(state["model"], self._save_without_hooks())
        is_initial = not state["progress"]["step"]
        # A new worker gets its rank's buffers later, if that rank has existed before.
        has_own_buffers = progress.commits >= 0 or is_initial
        executor.buffers.start_copying(set(state["copied_buffers"]))
        if has_own_buffers:
            state = self.own_buffers.put_frozen(state)
        with self.own_buffers.keeping(has_own=has_own_buffers), self.base.loading(state["model"]):
            self._model.load_weights(state, with_nonpersistent=from_peer, is_initial=is_initial)
        known_groups = len(executor.base_lrs)
        has_resumed_itself = bool(executor.optimizer.state)
        # A script that resumes in another dtype needs its optimizer's state in that dtype.
        keep_dtypes = all(
            getattr(state["model"].get(name), "dtype", p.dtype) == p.dtype
            for name, p in self._model.module.named_parameters()
        )
        try:
            executor.managed_optimizer.load_state_dict(
                state["optimizer"], missing_groups, keep_dtypes=keep_dtypes
            )
        except (ValueError, KeyError) as error:
            raise UsageError(f"The optimizer cannot load the run's state: {error}") from error
        progress.load_state_dict(state["progress"])
        self.begun_epoch = state["begun_epoch"]
        executor.load(state, from_peer=from_peer)
        self.setup.adopt_base_lrs(
            state, known_groups, from_peer=from_peer, has_resumed_itself=has_resumed_itself
        )
        # A peer runs the same script, so its frozen layers are right. A checkpoint's may be outdated by an
        # edit. Before the loop, the set-up may still freeze layers, so `begin_training` decides.
        if self.is_training and from_peer:
            self._model.initially_trainable = state["initially_trainable"]
            self._model.set_trainable(state["trainable"])
        elif self.is_training:
            self._model.resume_trainable(state)
        elif progress.step:
            self._early_state = state, self._model.list_versions()
        self._model.initially_nonfinite.update(state["initially_nonfinite"])
        executor.norm.save_baseline()
        executor.buffers.save_baseline()
        # Batch sizes may change between epochs, but within one all workers must agree.
        self._batching = state["batching"] if from_peer else None
        self._peers_batching = self._batching if progress.offset else None
        self._healed_for = (str(state["coming"]), progress.lineage)
        self._fleet_resumed_at = progress.step if state["resumed"] else -1
        self.evaluation.load_state_dict(state["evaluation"])
        with self.own_buffers.keeping(has_own=has_own_buffers):
            self.parts.load(state["extra"], are_initial=is_initial and self.begun_epoch < 0)

    def _match_wrappers(self, state: Any) -> Any:
        """Return the state with the names that its tensors and modules have in this worker's model."""
        names = WrapperNames(state["model"], self._model.module.state_dict())
        if not names:
            return state
        attributes = rename_attributes(state["extra"][_ATTRIBUTES], names.rename_module)
        return {
            **state,
            **rename_model_entries(state, names),
            "optimizer": rename_parameters(state["optimizer"], names.rename),
            "extra": {**state["extra"], _ATTRIBUTES: attributes},
        }

    def give_buffers_to_ranks(self) -> None:
        """Let each rank keep the model's buffers, and the running statistics of registered modules.

        An average of the model copies those statistics, but its weights stay equal on all ranks.
        """
        executor = self.executor
        executor.buffer_sync.give_to_ranks()
        self.register(BUFFERS, RankBuffers(executor.norm, executor.buffers), per_rank=True)
        self.parts.on_added.append(self.own_buffers.give_statistics_to_ranks)

    def _find_missing_groups(self, state: Mapping[str, Any]) -> list[list[int]]:
        """Check the optimizer, and return the groups that the run has added and this worker has not."""
        optimizer, managed = self.executor.optimizer, self.executor.managed_optimizer
        managed.match_removals(state["optimizer"])
        count = len(state["optimizer"]["param_groups"])
        sizes = [len(group["params"]) for group in optimizer.param_groups]
        missing = state["added_groups"][len(sizes) - count :] if len(sizes) < count else []
        sizes = sizes[: max(count, managed.initial_groups)] + [len(group) for group in missing]
        own = managed.describe(sizes)
        check_unchanged("optimizer (kind and group sizes)", own, state["optimizer_kind"])
        return missing


def _warn_if_base_changed(
    base: BaseWeights, model: torch.nn.Module, names: list[str], step: int
) -> None:
    unchanged = base.list_unchanged_in_step(model.state_dict(), step)
    if changed := sorted(set(names).difference(unchanged)):
        logger.warning(
            "The frozen weight %s changed for the first time in code that runs twice at step %d. "
            "That one change is not undone.",
            changed[0],
            step,
        )
    if base.found_late:
        logger.warning(
            "The frozen weight %s has been written through .data. Before shoal found that, it did "
            "not undo such writes in code that ran twice. Write to the weight itself, under "
            "torch.no_grad().",
            base.found_late[0],
        )
        base.found_late.clear()


def _select_groups(optimizer: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of an optimizer's state that holds its groups' settings."""
    return {key: optimizer[key] for key in ("param_groups", "owners") if key in optimizer}


def _check_same_settings(own: Mapping[str, Any], peers: Mapping[str, Any]) -> None:
    for name, value in own.items():
        if peers.get(name) != value:
            raise UsageError(
                f"This worker has {name} = {value}, but the fleet trains with {peers.get(name)}. "
                "Start it with the run's own script and arguments."
            )
