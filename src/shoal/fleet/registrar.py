"""``fleet.register``: turn what the script passes into a part of the run's state."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Literal

from torch.utils.data import DataLoader

from shoal.data.split_passes import SplitShare
from shoal.errors import UsageError
from shoal.fleet.loop import TrainingLoop
from shoal.fleet.session.epochs import EpochTracker
from shoal.fleet.session.member import Member
from shoal.fleet.state.functions import FunctionState
from shoal.fleet.state.loader_state import LoaderState
from shoal.fleet.state.parts import Ownership, Part
from shoal.fleet.state.plain_values import has_method, make_stateful
from shoal.fleet.step.batch_policy import BatchPolicy, Split

NO_OBJECT: Any = ...
"""The default of an argument for which None is a value."""


class Registrar:
    """Chooses the kind of part for an object, a second loader or two functions."""

    def __init__(self, loop: TrainingLoop, policy: BatchPolicy) -> None:
        self._loop = loop
        self._policy = policy
        self._session = loop.session
        self._worker_state = loop.session.worker_state

    def register(
        self,
        name: str,
        obj: Any,
        *,
        save: Callable[[], Any] | None,
        load: Callable[[Any], object] | None,
        per_rank: bool | Literal["auto"],
    ) -> Any:
        if save is None and load is None and obj is not NO_OBJECT:
            if isinstance(obj, DataLoader) and not has_method(obj, "state_dict"):
                self._register_loader(name, obj)
                return obj
            kept, stateful = make_stateful(name, obj, self._session.device)
            self._add_part(name, stateful, per_rank)
            return kept
        if obj is not NO_OBJECT or not (callable(save) and callable(load)):
            raise UsageError(
                f"Cannot register {name!r}: pass either an object, or two functions as save= and load=."
            )
        functions = FunctionState(
            name, save, load, self._session.executor.model, self._session.device
        )
        self._add_part(name, functions, per_rank)
        return None

    def _add_part(self, name: str, stateful: Any, per_rank: bool | Literal["auto"]) -> None:
        if per_rank != "auto":
            if isinstance(per_rank, str):
                raise UsageError(f'per_rank must be True, False or "auto", got {per_rank!r}.')
            self._worker_state.register(name, stateful, per_rank=per_rank)
            return
        self._worker_state.register(name, stateful, is_compared=False, keeps_initial=True)
        (shared,) = (part for part in self._worker_state.parts if part.name == name)
        own = Part(
            f"{name} (per rank)",
            save=lambda: {"state": shared.save()},
            load=lambda saved: shared.load_if_different(saved["state"]),
            ownership=Ownership.RANK_IF_DIFFERENT,
            source=shared,
            is_compared=False,
        )
        self._worker_state.parts.add(own)

    def _register_loader(self, name: str, loader: DataLoader[Any]) -> None:
        session = self._session
        self._worker_state.parts.check_name(name)
        is_split = isinstance(self._policy, Split)
        state = LoaderState(
            name,
            loader,
            session.progress,
            is_in_epoch=lambda: session.epochs.current is not None,
            is_in_step=lambda: self._loop.step is not None,
            find_share=self._find_split_share if is_split else None,
            find_position=partial(_find_position, session.member, session.epochs),
        )
        self._worker_state.register(name, state, per_rank=not is_split)

        def check_step(_: object) -> None:
            if session.epochs.source is not None:
                state.check_step(session.epochs.source.reader.settings)

        session.steps.on_commit.append(check_step)

    def _find_split_share(self) -> SplitShare:
        """Return this worker's part of the training batch, which a second loader's batch follows."""
        source = self._session.epochs.source
        if source is None:
            raise UsageError(
                "Under split:N, a registered loader's batch follows that of fleet.batches(). Draw from it "
                "inside that loop."
            )
        batching = source.batching
        membership = self._loop.strategy.membership
        return SplitShare.from_rank(
            membership.ranks[0],
            membership.workers,
            batching.pass_samples,
            batching.reference_workers,
        )


def _find_position(
    member: Member, epochs: EpochTracker, _sampler: object
) -> tuple[int, int] | None:
    """Return this worker's rank among all members, once it trains."""
    membership = member.membership
    if membership is None or epochs.source is None or len(membership.ranks) != 1:
        return None
    return membership.ranks[0], membership.workers
