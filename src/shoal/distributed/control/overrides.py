"""Settings that the launcher imposes on a script, in place of the script's own."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from typing import Any

from shoal._support.config import suggest
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError

SCALING_RULES = ("auto", "dynamic", "square_root", "linear", "unscaled")
# The names of ``shoal.sync.RULES``. Importing that would load torch for every command.
SYNC_RULES = (
    "allreduce",
    "leader",
    "leader_gated",
    "diloco",
    "sparse_loco",
    "local_sgd",
    "slowmo",
    "bmuf",
    "easgd",
    "eamsgd",
    "downpour",
    "lookahead",
    "sgp",
    "powersgd",
    "independent",
)
# No checkpoint depends on these keys of ``--sync``.
_CHANGEABLE_SYNC_KEYS = ("trigger", "lost", "output")
FRAMEWORKS = ("transformers", "lightning")


@dataclass(frozen=True, kw_only=True)
class RunOverrides:
    """What ``shoal.init`` and the fleet use whatever the script passes. None keeps the script's value.

    Attributes:
        global_batch: a constant global batch, in place of the batch policy. The scaling rule follows it.
        batch_growth: the shares of the run's samples at which the batch doubles, up to ``global_batch``.
            Unlike None, an empty tuple also ends the growth of a resumed run.
        batch_policy: ``split:N``, ``proportional`` or ``capped:N``, in place of the script's.
        scaling: ``RULE`` or ``RULE:BATCH``, in place of the script's scaling rule; see :func:`parse_scaling`.
        lr_factor: multiplies every learning rate, on top of schedules and the scaling rule.
        seed: the seed of ``shoal.init``, and the start seed.
        max_steps: the run's length, in place of its epochs, steps or samples. ``schedule=`` spans it.
        schedule: a ``RecordedSchedule`` as a dict, in place of the script's rates and scaling rule.
        schedule_steps: the steps that ``schedule`` and ``batch_growth`` span; ``max_steps`` by default.
        epoch_steps: end each epoch after at most this many steps, as ``limit_steps`` does.
        stop_step: preempt this launch after that step. The workers leave, usually one step later, by a
            checkpoint and an exit inside the training loop. Schedules keep their length.
        is_trial: ignore the script's ``run_dir`` and ``log_with``, which belong to its real run.
        keeps_warnings: in a trial, warn about a changing batch and a schedule's length as the real run does.
        end_step: end the run after that step, as ``fleet.stop()`` does. Schedules keep their length.
        goal, predicted_steps: what advice expects of the run. The launcher reports whether it held.
        adapt: the framework whose trainers are restarted at a change, although the script does not ask for it.
        sync: ``RULE[:KEY=VALUE,...]``, in place of the script's sync rule and trigger; see :func:`parse_sync`.
        world_size: the ranks of the torchrun job that the run equals. Every set-up sees this size.
    """

    global_batch: int | None = None
    batch_growth: tuple[float, ...] | None = None
    batch_policy: str | None = None
    scaling: str | None = None
    lr_factor: float | None = None
    seed: int | None = None
    max_steps: int | None = None
    schedule: dict[str, Any] | None = None
    schedule_steps: int | None = None
    epoch_steps: int | None = None
    stop_step: int | None = None
    is_trial: bool | None = None
    keeps_warnings: bool | None = None
    end_step: int | None = None
    goal: str | None = None
    predicted_steps: int | None = None
    adapt: str | None = None
    sync: str | None = None
    world_size: int | None = None

    def __post_init__(self) -> None:
        for name in ("global_batch", "max_steps", "epoch_steps", "stop_step", "world_size"):
            if (count := getattr(self, name)) is not None and count < 1:
                raise UsageError(f"--{name.replace('_', '-')} must be at least 1, got {count}.")
        if self.batch_growth is not None:
            # JSON has only lists.
            object.__setattr__(self, "batch_growth", tuple(self.batch_growth))
            if self.global_batch is None:
                raise UsageError("--batch-growth needs --global-batch, the batch that it ends at.")
            check_growth(self.global_batch, self.batch_growth)
        if self.scaling is not None:
            parse_scaling(self.scaling)
        if self.sync is not None:
            parse_sync(self.sync)
        if self.schedule is not None and self.scaling not in (None, "unscaled"):
            raise UsageError(
                f"--scaling {self.scaling} cannot change the rates of --schedule or --advice, which are "
                "for one global batch. Omit --scaling."
            )
        if self.lr_factor is not None and not 0 < self.lr_factor < math.inf:
            raise UsageError(f"--lr-factor must be finite and above 0, got {self.lr_factor:g}.")
        if self.seed is not None and not 0 <= self.seed < 2**64:
            raise UsageError(f"--seed must be from 0 to 2**64 - 1, got {self.seed}.")
        if self.adapt is not None and self.adapt not in FRAMEWORKS:
            raise UsageError(
                f"--adapt {self.adapt} is no framework that shoal adapts. {suggest(self.adapt, FRAMEWORKS)}"
            )

    @property
    def advised_end(self) -> int | None:
        """The last step of a run that follows advice. It has no early stopping, and validates there."""
        return self.end_step or (self.max_steps if self.schedule else None)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields that are set."""
        return {name: value for name, value in asdict(self).items() if value not in (None, ())}

    def updated_by(self, given: RunOverrides) -> RunOverrides:
        """Return these overrides with the ones that ``given`` sets. Its batch policy replaces this one."""
        changes = given.to_dict()
        if given.batch_policy is not None:
            changes |= {"global_batch": None, "batch_growth": None}
        elif given.global_batch is not None:
            changes["batch_policy"] = None
        if given.batch_growth is not None:  # ``to_dict`` omits an empty one.
            changes["batch_growth"] = given.batch_growth
        return replace(self, **changes)

    @classmethod
    def from_environment(cls) -> RunOverrides:
        """Return the overrides that the launcher gave this worker."""
        return cls(**json.loads(worker_env.overrides or "{}"))


def parse_scaling(text: str) -> tuple[str, int | None]:
    """Split ``--scaling`` into the rule's name and its reference batch, if that is given.

    Example:
        >>> parse_scaling("auto"), parse_scaling("dynamic:256")
        (('auto', None), ('dynamic', 256))
    """
    name, colon, batch = text.partition(":")
    if name not in SCALING_RULES:
        raise UsageError(f"--scaling {text} is no rule. Use one of {', '.join(SCALING_RULES)}.")
    if colon and not (batch.isdecimal() and int(batch) > 0):
        raise UsageError(
            f"--scaling {text} is invalid. After the colon, give the global batch that the script's "
            f"learning rate is tuned for, as in {name}:256."
        )
    return name, int(batch) if colon else None


def parse_sync(text: str) -> tuple[str, dict[str, str]]:
    """Split ``--sync`` into the rule's name and its settings. Names and keys may have dashes.

    Example:
        >>> parse_sync("diloco"), parse_sync("leader-gated:sync-every=32,wire=bf16")
        (('diloco', {}), ('leader_gated', {'sync_every': '32', 'wire': 'bf16'}))
    """
    given, colon, rest = text.partition(":")
    name = given.strip().lower().replace("-", "_")
    if name not in SYNC_RULES and "=" in given:
        raise UsageError(
            f"--sync {text} is invalid. Put a colon after the rule, as in leader:sync_every=32."
        )
    if name not in SYNC_RULES:
        raise UsageError(f"--sync {given} is no rule. {suggest(name, SYNC_RULES)}")
    settings: dict[str, str] = {}
    if colon:
        for item in rest.split(","):
            key, _, value = (part.strip() for part in item.partition("="))
            key = key.replace("-", "_")
            if not key or not value:
                raise UsageError(
                    f"--sync {text} is invalid. After the colon, give KEY=VALUE with commas between them, "
                    "as in leader:sync_every=32,trigger=background."
                )
            if key in settings:
                raise UsageError(f"--sync {text} gives {key} twice. Omit one of them.")
            settings[key] = value
    return name, settings


def format_sync(name: str, settings: Mapping[str, object]) -> str:
    """Invert :func:`parse_sync`.

    Example:
        >>> format_sync("leader", {"sync_every": 16, "pull": 0.5})
        'leader:sync_every=16,pull=0.5'
    """
    pairs = ",".join(f"{key}={value}" for key, value in settings.items())
    return f"{name}:{pairs}" if pairs else name


def can_resume_sync(earlier: str | None, given: str, chosen: Mapping[str, object]) -> bool:
    """Whether a run that has the ``earlier`` ``--sync``, or none, can continue with the ``given`` one.

    It may repeat or omit the settings that the run has ``chosen``.

    Example:
        >>> can_resume_sync("diloco", "diloco:outer_lr=1", {"outer_lr": 1.0})
        True
    """
    if earlier is None:
        return False
    (name, settings), (given_name, given_settings) = parse_sync(earlier), parse_sync(given)
    stored = {key: str(value) for key, value in chosen.items()}
    settings, given_settings = stored | settings, stored | given_settings
    keys = {*settings, *given_settings}.difference(_CHANGEABLE_SYNC_KEYS)
    pairs = [(settings.get(key), given_settings.get(key)) for key in keys]
    return name == given_name and all(_are_same_values(*pair) for pair in pairs)


def _are_same_values(one: str | None, other: str | None) -> bool:
    """Compare numbers as such, so that ``1`` is ``1.0``."""
    try:
        return one == other or float(one or "") == float(other or "")
    except ValueError:
        return False


def parse_growth(text: str) -> tuple[float, ...]:
    """Parse the shares at which a batch doubles, such as ``0.05,0.15,0.35``, or ``none``."""
    if text == "none":
        return ()
    try:
        return tuple(float(share) for share in text.split(","))
    except ValueError:
        raise UsageError(
            f"Invalid batch growth {text!r}. Give the shares of the run's samples at which the batch "
            "doubles, such as 0.05,0.15,0.35, or none."
        ) from None


def check_growth(final_batch: int, shares: tuple[float, ...]) -> None:
    """Raise UsageError unless a batch that doubles at ``shares`` can end at ``final_batch``."""
    if not all(earlier < later for earlier, later in pairwise((0, *shares, 1))):
        raise UsageError(
            "The shares at which the batch doubles must ascend, above 0 and below 1, as in "
            f"0.05,0.15,0.35. Got {','.join(map(str, shares))}."
        )
    if final_batch % (ratio := 2 ** len(shares)):
        raise UsageError(
            f"A batch that grows to {ratio} times its size cannot end at {final_batch}. Use a multiple of "
            f"{ratio}, or fewer doublings."
        )


def is_under_torchrun() -> bool:
    """Whether ``RANK`` and ``WORLD_SIZE`` come from another launcher, rather than from shoal."""
    return "RANK" in os.environ and "WORLD_SIZE" in os.environ and not is_started_by_shoal()


def is_started_by_shoal() -> bool:
    """Whether this process is a worker of ``shoal run``, or a trial of a study or a probe."""
    return worker_env.is_launched or bool(RunOverrides.from_environment().is_trial)
