"""Describe where the training of a Hugging Face or Lightning trainer goes on that 0.8 or earlier has stored.

Those releases ran a trainer on a fleet. So its checkpoint is a fleet's, with the adapter's entries among the
parts. This module knows those entries, and :mod:`.lightning` and :mod:`.transformers` each framework's own.
Values keep the fleet's encoding. ``shoal.trainers.converted`` decodes them, and gives them to a trainer.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypedDict

from shoal.errors import UsageError

type State = dict[str, Any]

SET_ASIDE = "released-"
"""Precedes the name of such a checkpoint once the trainer has written its own for that step."""
GROUPS_REFUSAL = (
    "The run was started with --groups, which needs a port since shoal 0.9. Its checkpoints are "
    "unchanged. Finish it with shoal 0.8, or start a new run from the trainer's own checkpoint."
)
_SCHEDULER = "trainer.scheduler."
_HOOK_RESULT = "result of the save hooks"


@dataclass(frozen=True)
class Position:
    """Where a training goes on.

    Attributes:
        batches: Those of the epoch that all ranks together have trained.
        is_whole: They are all of the epoch's, and only the hooks of its end are left.
        is_validation_pending: The last step has left its validation to the epoch's end.
    """

    epoch: int
    batches: int = 0
    is_whole: bool = False
    is_validation_pending: bool = False


class StoredOrder(TypedDict):
    """``kind`` is ``shoal``, ``torch`` or ``sequential``. It applies to a data set of that many ``samples``."""

    kind: str
    seed: int
    samples: int


@dataclass(frozen=True, kw_only=True)
class Weights:
    """The model, and what updates it.

    Attributes:
        state: A fleet's, for the model, its one optimizer and the loss scale.
        manual: Under manual optimization, the ``gradients``, and as ``parts`` the optimizers and the scaler.
        schedulers: Their states, by index.
    """

    state: State
    manual: State | None
    schedulers: dict[int, Any]


@dataclass(frozen=True, kw_only=True)
class ScriptAttribute:
    """An attribute that ``--adapt`` has carried.

    Attributes:
        label: Its name in messages.
        owner, path, name: One of :func:`name_owners`, the attributes that lead on to its object, and its own.
        is_shared: It belongs to that object's class.
        kept: The items that load in place.
    """

    label: str
    owner: str
    path: list[str]
    name: str
    is_shared: bool
    value: Any
    kept: list[str]


@dataclass(frozen=True)
class RankEntries:
    """Where a rank's state has differed from the others'.

    Attributes:
        values: Each has an object's name, the path in its state, and a packed value.
        hook_result: The packed checkpoint that Lightning's save hooks have made on this rank, or None.
    """

    values: list[tuple[str, list[Any], Any]]
    hook_result: Any


@dataclass(frozen=True, kw_only=True)
class ConvertedState:
    """The stored state of one ``train`` or ``fit`` call.

    Attributes:
        name: That of its directory of checkpoints, and of its journal of saves.
        is_past: A later training of the script has begun.
        is_stopped: A hook has ended the training. With another command, a resume trains on.
        rates, rounds: The states of its scaling rule and its sync rule.
        seed, is_own_order: The seed of its order of samples, and whether that was shoal's own permutation.
        epoch_generators: By rank, the global generators with which the sampler has begun the stored epoch.
        layer_attributes: The numbers and generators that training has changed in the model's layers.
        rank_table: A fleet's table of the ranks' own states. See :func:`read_rank_entries`.
        totals, totals_journals: See :func:`list_epoch_totals`.
        moment: Its step and time in the journal of saves, if that is known.
        event_sizes: For each TensorBoard logger, the bytes of its files.
        has_run_save_hooks, hook_checkpoint: Whether the framework has made a checkpoint for it, and that.
        own_state: The packed entries that the script has added to a ``TrainerState``.
        unpack_framework: See :meth:`read_framework`.
    """

    name: str
    is_past: bool
    position: Position
    is_stopped: bool
    weights: Weights
    rates: State | None
    rounds: State | None
    seed: int
    is_own_order: bool
    epoch_generators: list[list[str]]
    layer_attributes: State
    script_attributes: list[ScriptAttribute]
    rank_table: State | None
    totals: State
    totals_journals: Any
    moment: tuple[int, int] | None
    event_sizes: list[dict[str, int]]
    has_run_save_hooks: bool
    hook_checkpoint: Any
    own_state: Any
    unpack_framework: Callable[[], State]

    def read_framework(self, framework: str, key: str) -> State:
        """Return a new copy of the framework's own state, which has the entry ``key``."""
        stored = self.unpack_framework()
        if key not in stored:
            raise UsageError(
                f"The run's checkpoint is not that of a {framework} Trainer. Resume it with the script "
                "that has started it, or start a new run in another --run-dir."
            )
        return stored


def convert_state(
    state: State,
    checkpoint: Path,
    *,
    epoch: int,
    completed_epochs: int,
    is_past: bool,
    command: object,
    unpack: Callable[[Any], Any],
) -> ConvertedState:
    """Describe a fleet's state.

    Args:
        checkpoint: Where the run has it.
        epoch, completed_epochs: Those of the fleet's progress.
        command: What identifies the present command.
        unpack: Returns a new copy of a packed value.

    Raises:
        UsageError: It is not a trainer's.
    """
    parts = state["extra"]
    if (adapter := parts.get("trainer")) is None:
        raise UsageError(
            f"{checkpoint} is the checkpoint of a port, which a trainer cannot continue. Resume "
            "the run with the script that has started it, or start a new run in another --run-dir."
        )
    position = _find_position(adapter["position"], epoch, completed_epochs)
    stop, order = adapter.get("stop", {}), adapter.get("order")
    script = parts.get("shoal.script_state", {})
    return ConvertedState(
        name=checkpoint.parent.name,
        is_past=is_past,
        position=position,
        is_stopped=bool(stop.get("is_due")) or stop.get("command", False) == command,
        weights=_describe_weights(state),
        rates=state.get("rule"),
        rounds=parts.get("shoal.sync", {}).get("rounds"),
        seed=state["progress"]["seed"] if order is None else order["seed"],
        is_own_order=order is None,
        epoch_generators=_list_generators(adapter.get("rank_generators"), position.epoch),
        layer_attributes=parts.get("shoal.attributes", {}),
        script_attributes=[_describe_attribute(*item) for item in script.get("values", {}).items()],
        rank_table=parts.get("shoal.ranks"),
        totals=script.get("totals", {}),
        totals_journals=script.get("journals"),
        moment=adapter.get("moment"),
        event_sizes=adapter.get("event_logs", []),
        has_run_save_hooks="checkpoint" in adapter,  # since 0.4
        hook_checkpoint=adapter.get("checkpoint"),
        own_state=parts.get("trainer.state", {}),
        unpack_framework=lambda: unpack(adapter["trainer"]),
    )


def _find_position(stored: State, fleet_epoch: int, completed_epochs: int) -> Position:
    epoch, is_pending = stored["epoch"], stored.get("is_validation_pending", False)
    if fleet_epoch <= epoch:
        return Position(epoch, stored["batches"], is_validation_pending=is_pending)
    if stored.get("has_ended") or completed_epochs > epoch:
        return Position(epoch + 1)
    return Position(epoch, stored["batches"], is_whole=True, is_validation_pending=is_pending)


def _describe_weights(state: State) -> Weights:
    parts = state["extra"]
    if output := parts.get("shoal.sync", {}).get("final"):  # of a finished sync rule
        state = state | {"model": state["model"] | output["model"]}
    schedulers = {
        int(name.removeprefix(_SCHEDULER)): part
        for name, part in parts.items()
        if name.startswith(_SCHEDULER)
    }
    return Weights(state=state, manual=parts.get("trainer.updates"), schedulers=schedulers)


# The order of the samples


def find_order(
    state: ConvertedState, samples: int, *, is_shuffled: bool, run_seed: int | None
) -> StoredOrder | None:
    """Return the order that the training has begun with, or None if it is the framework's own.

    Under ``--adapt`` it was the framework's, unless the run has ``--seed``. Up to 0.6 it was shoal's own
    permutation, and so it was later for an adapter in the script with a seed or a sync rule.

    Args:
        is_shuffled: Whether the script's own loader shuffles.
        run_seed: The run's ``--seed``.
    """
    if state.is_own_order:
        kind = "shoal" if is_shuffled else "sequential"
        return StoredOrder(kind=kind, seed=state.seed, samples=samples)
    if run_seed == state.seed:
        return StoredOrder(kind="torch", seed=state.seed, samples=samples)
    return None


def _list_generators(stored: State | None, epoch: int) -> list[list[str]]:
    """Up to 0.7, a run has none."""
    if not stored or not (rows := stored["epochs"].get(str(epoch))):
        return []
    texts = json.loads(zlib.decompress(base64.b64decode(stored["states"])))
    return [[texts[number] for number in row] for row in rows]


# The script's objects


def name_owners(objects: Iterable[Any]) -> dict[str, Any]:
    """Name each after its class, as the stored attributes do."""
    counts = Counter[str]()
    named: dict[str, Any] = {}
    for each in objects:
        kind = type(each).__name__
        named[f"{kind}[{counts[kind]}]" if counts[kind] else kind] = each
        counts[kind] += 1
    return named


def _describe_attribute(key: str, stored: State) -> ScriptAttribute:
    """A key is ``Owner.helper.name``, or ``type(Owner).name`` for an attribute of the class."""
    holder, _, name = key.rpartition(".")
    owner, *path = holder.removeprefix("type(").removesuffix(")").split(".")
    return ScriptAttribute(
        label=key,
        owner=owner,
        path=path,
        name=name,
        is_shared=holder.startswith("type("),
        value=stored["value"],
        kept=stored["kept"],
    )


def read_rank_entries(record: Mapping[str, Any]) -> RankEntries:
    """Take a rank's decoded record of the ``rank_table``. An entry's key is a path in JSON."""
    entries = record.get("trainer.per_rank", {})
    values: list[tuple[str, list[Any], Any]] = []
    for key, value in entries.items():
        if key.startswith("["):
            name, *path = json.loads(key)
            values.append((name, path, value))
    return RankEntries(values, entries.get(_HOOK_RESULT))


def list_epoch_totals(state: ConvertedState, records: Iterable[Mapping[str, Any]]) -> list[Any]:
    """Return each worker's packed share of the means of the stored epoch.

    Args:
        records: The decoded ones of the ``totals_journals``, which have most shares.
    """
    totals = dict(state.totals)
    for record in records:
        totals |= record.get("totals", {})
    return [each["values"] for each in totals.values() if each["epoch"] == state.position.epoch]
