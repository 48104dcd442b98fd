"""Resolve the arguments of ``shoal.init`` and the launcher's overrides into the settings of one fleet.

Nothing here changes the model, the process or a file, or calls another worker. What depends on the world,
such as a conflict with ``--groups`` or an occupied run directory, is checked by :mod:`.builder`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer

from shoal._support.urls import parse_url
from shoal._support.worker_env import CHECKPOINT_SECONDS_VARIABLE, WorkerEnvironment, worker_env
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet import arguments
from shoal.fleet.evaluation.trackers import check_trackers
from shoal.fleet.optim.combined import list_updating
from shoal.fleet.overrides.imposed_scaling import ImposedScaling, has_rates
from shoal.fleet.overrides.run_overrides import ScaledSchedule, resolve_advice
from shoal.fleet.step.batch_policy import (
    Advised,
    BatchPolicy,
    Constant,
    Growing,
    Split,
    batch_policy,
    find_imposed_policy,
)
from shoal.fleet.step.device import check_precision
from shoal.fleet.strategies.factory import RoundOptions
from shoal.fleet.variables.watch import UnregisteredState
from shoal.scaling import Measured, Rule, Schedule, Unscaled
from shoal.sync import AllReduce, SyncRule
from shoal.sync.conflicts import Feature


@dataclass(frozen=True, kw_only=True)
class InitArguments:
    """What the script has passed to :func:`shoal.init`, which documents them. The optimizers are checked."""

    model: nn.Module
    optimizers: list[Optimizer]
    scaling: Rule[Any] | None = None
    sync: SyncRule[Any] | None = None
    rounds: RoundOptions = RoundOptions()  # noqa: RUF009 - it is frozen
    schedule: Schedule | Callable[[int], float] | None = None
    scheduler: object = None
    scheduler_steps: int | None = None
    batch_policy: BatchPolicy | str = "proportional"
    precision: str = "fp32"
    batch_norm: str = "worker"
    deterministic: bool = False
    seed: int | None = None
    unregistered_state: UnregisteredState = "warn"
    run_dir: str | os.PathLike[str] | None = None
    resume: bool | None = None
    keep_lr: bool = True
    checkpoint_seconds: float | None = None
    log_with: Any = None
    noise_scale: bool = True


@dataclass(frozen=True, kw_only=True)
class RateSettings:
    """How the global batch and the learning rate follow the workers.

    Attributes:
        imposed: The rule of ``--scaling`` or its default, with what it needs to reach the script's optimizers.
        advised: The script's ``Measured`` rule, also if ``imposed`` has replaced it.
        schedulers: The torch schedulers that shoal steps.
        is_user_owned: Whether ``param_groups`` shows the script's own rates from the start, and the scaled
            ones only during ``optimizer.step()``.
        follows_growth: Whether the rate follows a growing batch by its square root, for lack of a rule.
        needs_batch_check: Whether a change of the global batch may come as a surprise, and gets a check.
    """

    policy: BatchPolicy
    rule: Rule[Any]
    imposed: ImposedScaling | None
    advised: Measured | None
    schedule: Schedule
    schedulers: list[Any]
    scheduler_steps: int | None
    is_user_owned: bool
    follows_growth: bool
    needs_batch_check: bool


@dataclass(frozen=True, kw_only=True)
class FleetSettings:
    """The settings that a fleet trains with.

    Attributes:
        given: Has those that neither the launcher nor another setting can change.
        seed: None lets the worker that starts the run decide.
        is_quiet: Whether this is a trial, whose batch and length a study has chosen on purpose.
    """

    given: InitArguments
    overrides: RunOverrides
    sync: SyncRule[Any]
    rounds: RoundOptions
    rates: RateSettings
    seed: int | None
    run_dir: Path | None
    resumes: bool
    checkpoint_seconds: float | None
    trackers: list[str]
    is_quiet: bool

    def list_features(self) -> list[Feature]:
        """Return those that may conflict with the sync rule or the world."""
        features = {
            Feature.ADVISED: isinstance(self.rates.policy, Advised),
            Feature.SPLIT: isinstance(self.rates.policy, Split),
            Feature.GROWING: isinstance(self.rates.policy, Growing),
            Feature.DETERMINISTIC: self.given.deterministic,
            Feature.SYNC_BATCH_NORM: self.given.batch_norm == "sync",
            Feature.LOSS_SCALING: self.given.precision == "fp16",
            Feature.NOISE_RULE: self.rates.rule.needs_noise,
        }
        return [feature for feature, is_used in features.items() if is_used]


def resolve_settings(
    given: InitArguments, overrides: RunOverrides, environment: WorkerEnvironment
) -> FleetSettings:
    """Return the settings. The launcher's ``overrides`` win over the script, and the script over defaults.

    Raises:
        UsageError: A setting is invalid, or does not fit the optimizers.
    """
    if given.unregistered_state not in ("warn", "error", "ignore"):
        raise UsageError(
            f'unregistered_state must be "warn", "error" or "ignore", got {given.unregistered_state!r}.'
        )
    sync, rounds = _resolve_sync(given, overrides)
    # The script's run_dir and trackers belong to its real run, so a trial has neither.
    run_dir = _resolve_run_dir(None if overrides.is_trial else given.run_dir, environment)
    rates = _resolve_rates(given, overrides, sync, run_dir)
    seed = given.seed if overrides.seed is None else overrides.seed
    if seed is not None:
        seed = arguments.check_seed(seed)
    check_precision(given.precision, given.model)
    return FleetSettings(
        given=given,
        overrides=overrides,
        sync=sync,
        rounds=rounds,
        rates=rates,
        seed=seed,
        run_dir=run_dir,
        resumes=environment.is_resume if given.resume is None else given.resume,
        trackers=check_trackers(None if overrides.is_trial else given.log_with),
        checkpoint_seconds=_resolve_checkpoint_seconds(given.checkpoint_seconds, environment),
        is_quiet=bool(overrides.is_trial and not overrides.keeps_warnings),
    )


def _resolve_sync(
    given: InitArguments, overrides: RunOverrides
) -> tuple[SyncRule[Any], RoundOptions]:
    own = arguments.check_sync(given.sync)
    if overrides.sync is None:
        return own, given.rounds
    from shoal.fleet.overrides.imposed_sync import impose_sync  # It imports every rule.

    return impose_sync(overrides.sync, given.rounds)


def _resolve_run_dir(
    given: str | os.PathLike[str] | None, environment: WorkerEnvironment
) -> Path | None:
    if not given:
        return environment.run_dir
    if parse_url(given):
        raise UsageError(
            "run_dir takes a directory. Omit it, and pass the URL to `shoal run --run-dir`."
        )
    return Path(given)


def _resolve_checkpoint_seconds(
    given: float | None, environment: WorkerEnvironment
) -> float | None:
    if given is None:
        name, value = CHECKPOINT_SECONDS_VARIABLE, environment.checkpoint_seconds
    else:
        name, value = "checkpoint_seconds", given
    if value is None:
        return None
    with suppress(ValueError):
        if float(value) > 0:
            return float(value)
    raise UsageError(f"{name} must be a positive number of seconds, got {value!r}.")


class _OwnRates(NamedTuple):
    """The script's rule and schedule, after ``--schedule`` and ``--lr-factor``.

    Attributes:
        is_rule_given: False if ``rule`` is only the default.
    """

    rule: Rule[Any]
    is_rule_given: bool
    schedule: Schedule


def _resolve_own_rates(
    given: InitArguments, overrides: RunOverrides, sync: SyncRule[Any]
) -> _OwnRates:
    rule = Unscaled() if given.scaling is None else arguments.check_scaling(given.scaling)
    schedule = arguments.check_schedule(given.schedule, rule, sync, given.optimizers)
    own = _OwnRates(rule, given.scaling is not None, schedule)
    if overrides.schedule is not None:
        # The recorded rates already include the effects of the script's rule and schedule.
        constant = arguments.check_schedule(None, rule, sync, given.optimizers)
        own = _OwnRates(Unscaled(), False, constant)
    if _overrides_rates(overrides):
        scaled = ScaledSchedule(own.schedule, overrides.lr_factor or 1.0)
        # The check refuses an optimizer without an lr, also where the factor is 1.
        own = own._replace(
            schedule=arguments.check_schedule(scaled, own.rule, sync, given.optimizers)
        )
    return own


def _overrides_rates(overrides: RunOverrides) -> bool:
    return overrides.lr_factor is not None or overrides.schedule is not None


def _resolve_rates(
    given: InitArguments, overrides: RunOverrides, sync: SyncRule[Any], run_dir: Path | None
) -> RateSettings:
    optimizers = given.optimizers
    own = _resolve_own_rates(given, overrides, sync)
    schedulers = arguments.check_schedulers(given.scheduler, optimizers)
    scheduler_steps = _check_scheduler_steps(given.scheduler_steps, schedulers)
    advised = None
    if isinstance(own.rule, Measured):
        advised = resolve_advice(own.rule, given.model, optimizers[0], run_dir)
    policy = find_imposed_policy(overrides) or batch_policy(given.batch_policy, advised)
    is_growing = isinstance(policy, Growing)
    imposed = None
    if overrides.scaling is not None or _takes_default_rule(given, overrides, sync, policy):
        imposed = ImposedScaling(overrides.scaling, own.rule, list_updating(optimizers))

    if imposed is None:
        rule = advised or own.rule
        is_intended = own.is_rule_given
    else:
        if isinstance(policy, Growing):  # The script's rate is that of the final batch.
            imposed.set_default_reference(policy.samples)
        rule = imposed.rule
        # `--scaling unscaled` asks for no warning. Under a rule, the check reports what else changes.
        is_intended = imposed.is_off
    follows_growth = is_growing and imposed is None and not own.is_rule_given
    if follows_growth:
        _require_rates(optimizers)
    # A script must not see a factor that it has not asked for, since it may compute from its rate.
    has_imposed_rule = overrides.scaling is not None and rule != Unscaled()
    has_hidden_factor = _overrides_rates(overrides) or has_imposed_rule or follows_growth
    return RateSettings(
        policy=policy,
        rule=rule,
        imposed=imposed,
        advised=advised,
        schedule=own.schedule,
        schedulers=schedulers,
        scheduler_steps=scheduler_steps,
        is_user_owned=given.scheduler is not None or has_hidden_factor,
        follows_growth=follows_growth,
        needs_batch_check=not (is_intended or is_growing),
    )


def _takes_default_rule(
    given: InitArguments, overrides: RunOverrides, sync: SyncRule[Any], policy: BatchPolicy
) -> bool:
    """Whether the batch of an update follows the workers, and nobody has said what the rate does then."""
    has_chosen = given.scaling is not None or overrides.schedule is not None
    if has_chosen or isinstance(policy, Constant | Split | Growing):
        return False
    shares_gradients = isinstance(sync, AllReduce) or (
        sync.reduces_gradients and sync.period is None
    )
    return (shares_gradients or worker_env.has_groups) and all(map(has_rates, given.optimizers))


def _check_scheduler_steps(steps: int | None, schedulers: list[Any]) -> int | None:
    if steps is None:
        return None
    count = arguments.check_count("scheduler_steps", steps)
    if not schedulers:
        raise UsageError("Got scheduler_steps= without a scheduler. Also pass scheduler=.")
    return count


def _require_rates(optimizers: list[Optimizer]) -> None:
    if not all(map(has_rates, optimizers)):
        raise UsageError(
            "The optimizer has no lr that could follow a growing batch. Give it one, or pass "
            "scaling=shoal.scaling.Unscaled()."
        )
