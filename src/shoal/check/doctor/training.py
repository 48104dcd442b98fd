"""Check a run's batch sizes, BatchNorm, scaling rule and versions, and forecast its learning rate."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

from shoal.check.doctor.findings import Check, from_message, ok
from shoal.check.doctor.machine import Machine
from shoal.check.doctor.run_config import Config, get_integer, get_section
from shoal.data.shares import shares, split_passes
from shoal.errors import UsageError
from shoal.fleet.step.batch_policy import (
    BatchPolicy,
    Capped,
    Constant,
    Proportional,
    Split,
    idle_remedy,
    idle_workers,
)
from shoal.scaling import RULES, At, by_name, check_range

MIN_NORM_SAMPLES = 8


@dataclass(frozen=True, kw_only=True)
class Outlook:
    """The learning rate at one fleet size.

    Attributes:
        lr: Learning rate of the first step at this size.
        lr_target: Learning rate after the scaling rule's ramp.
        ramp_end_step: First step at the target, or None without a ramp.
    """

    workers: int
    global_batch: int
    lr: float
    lr_target: float
    ramp_end_step: int | None


def outlook(config: Config) -> list[Outlook]:
    """Forecast the learning rate with one replica fewer, the current number and one more.

    Uses the scaling rule's recorded state and holds the schedule's factor constant.

    Raises:
        UsageError: The configuration is incomplete or names an unknown rule.
    """
    rule, policy = _load_rule(config), _load_policy(config)
    workers, local_batch = get_integer(config, "workers"), get_integer(config, "local_batch")
    optimizer = get_section(config, "optimizer")
    rates = optimizer.get("lr")
    base = rates[0] if isinstance(rates, list) and rates else None
    if not isinstance(base, (int, float)):
        raise UsageError("run.json is missing optimizer.lr, the list of base learning rates.")
    momentum = optimizer.get("momentum")

    def at(global_batch: int) -> At:
        return At(
            step=get_integer(config, "step", minimum=0),
            samples=get_integer(config, "samples_seen", minimum=0),
            global_batch=global_batch,
            momentum=float(momentum) if isinstance(momentum, (int, float)) else 0.0,
            epoch_samples=get_integer(config, "samples"),
        )

    now = at(policy.global_batch(local_batch, workers))
    recorded = get_section(config, "scaling").get("state")
    state = rule.from_dict(recorded) if isinstance(recorded, Mapping) else rule.init(now)
    factor = _schedule_factor(config, float(base), rule.multiplier(rule.advance(state, now), now))
    results: list[Outlook] = []
    size = _read_replica_size(config)
    for count in (workers - size, workers, workers + size):
        if count < 1:
            continue
        moment = at(policy.global_batch(local_batch, count))
        changed = rule.advance(state, moment)
        results.append(
            Outlook(
                workers=count,
                global_batch=moment.global_batch,
                lr=float(base) * factor * rule.multiplier(changed, moment),
                lr_target=float(base) * factor * rule.target(changed, moment),
                ramp_end_step=rule.ramp_end(changed, moment),
            )
        )
    return results


def _schedule_factor(config: Config, base: float, multiplier: float) -> float:
    """Recover the schedule's factor from the recorded learning rate."""
    lr, recorded = config.get("lr"), config.get("multiplier")
    if not isinstance(lr, (int, float)) or not base:
        return 1.0
    used = float(recorded) if isinstance(recorded, (int, float)) and recorded else multiplier
    factor = lr / (base * used)
    return factor if math.isfinite(factor) else 1.0


# The type of a rule's state depends on its name.
def _load_rule(config: Config) -> Any:
    scaling = get_section(config, "scaling")
    name = str(scaling.get("name"))
    known = {field.name for field in dataclasses.fields(RULES[name])} if name in RULES else set()
    settings = {key: value for key, value in scaling.items() if key in known}
    return by_name(name, **cast(dict[str, Any], settings))


def _load_policy(config: Config) -> BatchPolicy:
    policy = get_section(config, "batch_policy")
    name = policy.get("name")
    if name == "proportional":
        return Proportional()
    samples = next((policy[k] for k in ("samples", "cap", "global_batch") if policy.get(k)), None)
    if name == "split" and isinstance(samples, int):
        return Split(samples)
    if name in ("constant", "capped", "advised") and isinstance(samples, int):
        return Constant(samples) if name == "constant" else Capped(samples, str(name))
    raise UsageError(
        f"run.json has batch_policy = {dict(policy)}. Expected proportional, or split, "
        "constant or capped with samples. Check whether another version of shoal wrote this run."
    )


def config_checks(config: Config, machine: Machine) -> list[Check]:
    """Run all configuration checks. An unreadable setting is reported as a trap."""
    results = list(version_checks(config, machine))
    for checks in (batch_checks, replica_checks, norm_checks, scaling_checks):
        try:
            results += list(checks(config))
        except UsageError as error:
            known = from_message("configuration", "trap", str(error))
            results += [known] if known not in results else []
    return results


def version_checks(config: Config, machine: Machine) -> Iterator[Check]:
    """Compare the run's versions with the installed ones."""
    recorded = get_section(config, "versions")
    for package in ("shoal", "torch"):
        theirs, ours = recorded.get(package), machine.versions.get(package)
        if not isinstance(theirs, str) or ours is None:
            continue
        if (wanted := theirs.partition("+")[0]) != ours.partition("+")[0]:
            yield Check(
                name=f"{package} of the run",
                level="trap",
                value=f"{theirs} in the run, {ours} here",
                rule="Mixed versions in a fleet can fail silently",
                fix=f"pip install {package}=={wanted}",
            )
    theirs = recorded.get("python")
    if isinstance(theirs, str) and theirs.split(".")[:2] != machine.python.split(".")[:2]:
        wanted = ".".join(theirs.split(".")[:2])
        yield Check(
            name="python of the run",
            level="warn",
            value=f"{theirs} in the run, {machine.python} here",
            rule="All workers should use the same Python version",
            fix=f"Use Python {wanted}",
        )


def batch_checks(config: Config) -> Iterator[Check]:
    """Check batch sizes, gradient accumulation and idle workers."""
    local_batch, workers = get_integer(config, "local_batch"), get_integer(config, "workers")
    micro_batch, samples = get_integer(config, "micro_batch"), get_integer(config, "samples")
    policy = _load_policy(config)
    global_batch = policy.global_batch(local_batch, workers)
    yield ok("batch policy", policy.name)
    yield ok("local batch", str(local_batch))
    yield ok("global batch", f"{global_batch} with {workers} workers")
    if micro_batch > local_batch:
        yield Check(
            name="micro batch",
            level="trap",
            value=f"{micro_batch}, local batch = {local_batch}",
            rule="A micro-batch cannot exceed the local batch",
            fix=f"Use micro_batch={local_batch} or smaller",
        )
    else:
        yield ok("micro batch", str(micro_batch))
    assigned = _assign_step(config)
    if isinstance(policy, Split):
        yield _check_split(assigned)
    elif idle := idle_workers(global_batch, micro_batch, workers):
        pieces = math.ceil(global_batch / micro_batch)
        fix = idle_remedy(global_batch, workers)
        yield Check(
            name="samples per worker",
            level="warn",
            value=f"{idle} of {workers} workers have none",
            rule=f"{global_batch} samples are {pieces} micro-batches",
            fix=fix,
        )
    passes = max(map(len, assigned))
    text = f"{passes} micro-batches a step" if passes > 1 else "none, one micro-batch a step"
    yield ok("accumulation", text)
    if global_batch > samples:
        yield Check(
            name="steps per epoch",
            level="warn",
            value=f"{global_batch}, the training set has {samples}",
            rule="A step cannot span two epochs",
            fix="Use a smaller local_batch or fewer workers",
        )


def _assign_step(config: Config) -> list[list[int]]:
    """Return the sizes of each worker's micro-batches in a full step."""
    local_batch, workers = get_integer(config, "local_batch"), get_integer(config, "workers")
    micro_batch, policy = get_integer(config, "micro_batch"), _load_policy(config)
    samples = policy.global_batch(local_batch, workers)
    if isinstance(policy, Split):
        passes = math.ceil(local_batch / micro_batch)
        assigned = split_passes(samples, max(1, samples // passes), workers)
    else:
        assigned = shares(samples, micro_batch, workers)
    return [list(map(len, own)) for own in assigned]


def _check_split(assigned: list[list[int]]) -> Check:
    """Show how large a split batch is now, and how large it becomes."""
    sizes = [own[0] for own in assigned if own]
    if len(sizes) == len(assigned):
        return ok("samples per worker", f"{max(sizes)} per pass, {sum(sizes)} on one worker")
    return Check(
        name="samples per worker",
        level="warn",
        value=f"{len(assigned) - len(sizes)} of {len(assigned)} workers have none",
        rule=f"A pass has only {sum(sizes)} samples",
        fix=f"Run at most {sum(sizes)} workers, or split a larger batch",
    )


def _read_replica_size(config: Config) -> int:
    return get_integer(config, "replica_size") if "replica_size" in config else 1


def replica_checks(config: Config) -> Iterator[Check]:
    """Check that a sharded model outlasts the loss of a worker."""
    if (size := _read_replica_size(config)) == 1:
        return
    replicas = get_integer(config, "workers") // size
    value = f"{replicas}, of {size} workers each"
    if replicas > 1:
        yield ok("replicas", value)
        return
    yield Check(
        name="replicas",
        level="warn",
        value=value,
        rule="With one replica, every failure restarts the run from its checkpoint",
        fix=f"Use {2 * size} workers, or a smaller --replica-size",
    )


def norm_checks(config: Config) -> Iterator[Check]:
    """Check that BatchNorm sees enough samples, and equally many on each worker."""
    layers = get_section(config, "model").get("batch_norm_layers")
    if not isinstance(layers, int) or layers == 0:
        yield ok("batch norm", "no layers")
        return
    mode = str(config.get("batch_norm", "worker"))
    micro_batch = get_integer(config, "micro_batch")
    assigned = _assign_step(config)
    if isinstance(_load_policy(config), Split):
        micro_batch = min(own[0] for own in assigned if own)
    kind, _, digits = mode.partition(":")
    ghost = int(digits) if kind == "ghost" and digits.isdigit() else 0
    size = min(micro_batch, ghost or micro_batch)
    if kind == "sync":
        size = sum(own[0] for own in assigned if own)
    value = f"{mode}, {layers} layers, {size} samples at a time"
    if size == 1:
        yield Check(
            name="batch norm",
            level="trap",
            value=value,
            rule="A single sample is normalized with running statistics that are never updated",
            fix='Use a larger micro_batch, batch_norm="sync", or GroupNorm',
        )
    elif size < MIN_NORM_SAMPLES:
        yield Check(
            name="batch norm",
            level="warn",
            value=value,
            rule=f"Statistics of fewer than {MIN_NORM_SAMPLES} samples are mostly noise",
            fix='Use a larger micro_batch, batch_norm="sync", or GroupNorm',
        )
    else:
        yield ok("batch norm", value)
    if ghost and (ghost > micro_batch or micro_batch % ghost):
        divisor = max(d for d in range(1, micro_batch + 1) if micro_batch % d == 0 and d <= ghost)
        fix = f'Use batch_norm="ghost:{divisor}"' if divisor > 1 else "Use an even micro_batch"
        yield Check(
            name="ghost size",
            level="warn",
            value=f"{ghost} in a micro-batch of {micro_batch}",
            rule="The last ghost batch is smaller and noisier than the others",
            fix=fix,
        )
    totals = list(map(sum, assigned))
    if kind == "worker" and len(set(totals)) > 1:
        yield Check(
            name="unequal shares",
            level="warn",
            value=f"{min(totals)} to {max(totals)} samples per worker",
            rule="Workers with fewer samples have noisier BatchNorm statistics",
            fix='Use batch_norm="ghost:N" with N dividing the micro-batch, or "sync"',
        )


def scaling_checks(config: Config) -> Iterator[Check]:
    """Check that the rule suits the optimizer and stays in its tested range with one worker ± 1."""
    rule, policy = _load_rule(config), _load_policy(config)
    kind = str(get_section(config, "optimizer").get("kind"))
    value = f"{rule.name} for {kind}"
    if set(kind.split("+")) <= rule.optimizers or "any" in rule.optimizers:
        yield ok("scaling rule", value)
    else:
        fitting = " or ".join(r.__name__ for r in RULES.values() if {kind, "any"} & r.optimizers)
        optimizers = ", ".join(sorted(rule.optimizers))
        yield Check(
            name="scaling rule",
            level="trap",
            value=value,
            rule=f"The rule is designed for {optimizers}",
            fix=f"Use scaling={fitting}, or another optimizer",
        )
    reference = get_section(config, "scaling").get("reference_batch")
    is_held = isinstance(policy, Constant | Split)
    if rule.name != "unscaled":
        if isinstance(reference, int):
            yield ok("reference batch", str(reference))
        else:
            yield Check(
                name="reference batch",
                level="warn",
                value="missing",
                rule="The rule needs the global batch at which the learning rate was tuned",
                fix="Pass reference_batch= to the rule",
            )
    elif not is_held:
        yield Check(
            name="reference batch",
            level="warn",
            value=f"unscaled under batch policy {policy.name}",
            rule="The global batch changes with the fleet size, but the learning rate does not",
            fix="Use scaling=shoal.scaling.Dynamic(reference_batch=...), or --batch-policy split:N",
        )
    if not is_held:
        for entry in outlook(config):
            if text := check_range(rule, entry.global_batch):
                yield from_message(f"range, {entry.workers} workers", "warn", text)
    for key in ("lr", "lr_target"):
        if isinstance(rate := config.get(key), int | float) and not 0 <= rate < math.inf:
            yield Check(
                name=key.replace("_", " "),
                level="trap",
                value=str(rate),
                rule="The learning rate must be finite and non-negative",
                fix="Check the schedule and the base learning rate",
            )
            break
