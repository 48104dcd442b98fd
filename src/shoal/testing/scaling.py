"""Conformance suite for scaling rules.

    from shoal.testing.scaling import check_rule

    def test_my_rule() -> None:
        check_rule(MyRule(reference_batch=64))

It drives the rule through random scripts of joins, leaves and failed steps, as a fleet would, and
checks it against the protocol in ``shoal.scaling.base``. Each check is also callable on its own.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import isfinite
from random import Random

from shoal.scaling.base import At, GradientNoise, Rule

KINDS = frozenset({"sgd", "heavy_ball", "nesterov", "adam", "adamw", "any"})
EPOCH_SAMPLES = 1000
SETTLE_STEPS = 4096
"""A ramp must end within this many steps for ratios up to 16."""


@dataclass(frozen=True, kw_only=True)
class Tick:
    """One attempted step: the nominal global batch, and whether the fleet committed the step."""

    global_batch: int
    is_committed: bool = True


@dataclass(frozen=True, kw_only=True)
class Row[StateT]:
    """A rule's outputs for one attempted step. ``state`` is the result of ``advance``."""

    at: At
    state: StateT
    multiplier: float
    target: float
    ramp_end: int | None
    progress: float
    momentum_factor: float

    def numbers(self) -> tuple[float, float, int | None, float, float]:
        """Return the numeric outputs."""
        return (
            self.multiplier,
            self.target,
            self.ramp_end,
            self.progress,
            self.momentum_factor,
        )


@dataclass(frozen=True, kw_only=True)
class Place[StateT]:
    """The committed state, step count and sample count of a simulated run."""

    state: StateT
    step: int = 0
    samples: int = 0


def moment(step: int, samples: int, global_batch: int, momentum: float = 0.9) -> At:
    """Create an ``At`` with epochs of ``EPOCH_SAMPLES`` samples."""
    return At(
        step=step,
        samples=samples,
        global_batch=global_batch,
        momentum=momentum,
        epoch_samples=EPOCH_SAMPLES,
    )


def noise_of(at: At) -> GradientNoise:
    """Generate deterministic gradient statistics for a step, with one to four micro-batches."""
    draw = Random(at.step)
    pieces = 1 + at.step % 4
    mean_square = 0.5 + draw.random()
    spread = draw.random() * (pieces - 1)
    return GradientNoise(
        weighted_squares=at.global_batch * mean_square + spread,
        pieces=pieces,
        samples=at.global_batch,
        mean_square=mean_square,
    )


def begin[StateT](rule: Rule[StateT], global_batch: int) -> Place[StateT]:
    """Initialize a simulated run."""
    return Place(state=rule.init(moment(0, 0, global_batch)))


def walk[StateT](
    rule: Rule[StateT], place: Place[StateT], script: Sequence[Tick]
) -> tuple[list[Row[StateT]], Place[StateT]]:
    """Run ``script`` from ``place``. Return one row per attempted step and the final position."""
    rows: list[Row[StateT]] = []
    for tick in script:
        at = moment(place.step, place.samples, tick.global_batch)
        state = rule.advance(place.state, at)
        rows.append(
            Row(
                at=at,
                state=state,
                multiplier=rule.multiplier(state, at),
                target=rule.target(state, at),
                ramp_end=rule.ramp_end(state, at),
                progress=rule.progress(state, at),
                momentum_factor=rule.momentum_factor(state, at),
            )
        )
        if tick.is_committed:
            place = Place(
                state=rule.commit(state, at, noise_of(at) if rule.needs_noise else None),
                step=place.step + 1,
                samples=place.samples + tick.global_batch,
            )
    return rows, place


def random_script[StateT](rule: Rule[StateT], seed: int, steps: int = 120) -> list[Tick]:
    """Generate step attempts with global batches from 1/16 to 16 times the reference batch.

    A batch size lasts 1 to 40 steps, so changes occur both during and after ramps. One step in ten
    fails, sometimes with a batch size that no committed step uses.
    """
    draw = Random(seed)
    reference = rule.reference_batch
    batches = sorted({max(1, reference * top // 16) for top in (1, 4, 8, 16, 24, 32, 64, 128, 256)})
    script: list[Tick] = []
    while len(script) < steps:
        batch = draw.choice(batches)
        for _ in range(draw.choice((1, 2, 3, 8, 40))):
            if draw.random() < 0.1:
                script.append(Tick(global_batch=draw.choice(batches), is_committed=False))
            script.append(Tick(global_batch=batch))
    return script[:steps]


def _failure[StateT](rule: Rule[StateT], message: str) -> AssertionError:
    return AssertionError(f"rule {rule.name!r}: {message}")


def check_declarations[StateT](rule: Rule[StateT]) -> None:
    """Check the rule's name, reference batch, optimizers and tested ratio."""
    if not rule.name:
        raise _failure(rule, "name must not be empty")
    if not (isinstance(rule.reference_batch, int) and rule.reference_batch >= 1):
        raise _failure(
            rule, f"reference_batch must be an integer >= 1, got {rule.reference_batch!r}"
        )
    if not (bool(rule.optimizers) and rule.optimizers <= KINDS):
        raise _failure(
            rule,
            f"optimizers must be a non-empty subset of {sorted(KINDS)}, got {sorted(rule.optimizers)}",
        )
    if not rule.tested_ratio >= 1:
        raise _failure(rule, f"tested_ratio must be >= 1, got {rule.tested_ratio}")


def check_start[StateT](rule: Rule[StateT]) -> None:
    """Check that a run starts at the target multiplier unless ``ramp_end`` reports a warm-up."""
    for batch in (1, rule.reference_batch, 16 * rule.reference_batch):
        (row,), _ = walk(rule, begin(rule, batch), [Tick(global_batch=batch)])
        if row.ramp_end is None and row.multiplier != row.target:
            raise _failure(
                rule,
                f"begins with multiplier {row.multiplier!r} at global batch {batch}, no ramp pending; "
                f"it must be the target {row.target!r}",
            )


def check_values[StateT](rule: Rule[StateT], seed: int) -> None:
    """Check that factors are positive, progress is monotonic and only batch changes scale buffers."""
    script = random_script(rule, seed)
    rows, _ = walk(rule, begin(rule, script[0].global_batch), script)
    progress, committed_batch = 0.0, script[0].global_batch
    for row, tick in zip(rows, script, strict=True):
        for field in ("multiplier", "target", "momentum_factor"):
            value = getattr(row, field)
            if not (isfinite(value) and value > 0):
                raise _failure(rule, f"{field} must be finite and > 0, got {value!r} at {row.at}")
        if not (isfinite(row.progress) and row.progress >= progress):
            raise _failure(rule, f"progress fell from {progress!r} to {row.progress!r} at {row.at}")
        if tick.global_batch == committed_batch and row.momentum_factor != 1.0:
            raise _failure(
                rule,
                "momentum_factor must be 1 while the batch is unchanged, got "
                f"{row.momentum_factor!r} at {row.at}",
            )
        if row.ramp_end is not None and row.ramp_end <= row.at.step:
            raise _failure(
                rule, f"ramp_end must be a future step, got {row.ramp_end} at step {row.at.step}"
            )
        progress = row.progress
        if tick.is_committed:
            committed_batch = tick.global_batch


def check_purity[StateT](rule: Rule[StateT], seed: int) -> None:
    """Check that the rule has no side effects and that ``advance`` is idempotent."""
    script = random_script(rule, seed)
    place = begin(rule, script[0].global_batch)
    for tick in script:
        before = json.dumps(rule.to_dict(place.state))
        first, after = walk(rule, place, [tick])
        second, _ = walk(rule, place, [tick])
        if first != second:
            raise _failure(
                rule, f"repeated calls at {first[0].at} returned {first[0]}, then {second[0]}"
            )
        if json.dumps(rule.to_dict(place.state)) != before:
            raise _failure(
                rule, f"the state was changed in place at {first[0].at}; states are frozen"
            )
        again = rule.advance(first[0].state, first[0].at)
        if again != first[0].state:
            raise _failure(
                rule,
                f"advance(advance(state)) is {again} at {first[0].at}, advance(state) {first[0].state}",
            )
        place = after


def check_failed_steps[StateT](rule: Rule[StateT], seed: int) -> None:
    """Check that aborted steps do not affect later steps."""
    script = random_script(rule, seed)
    kept = [tick for tick in script if tick.is_committed]
    start = begin(rule, script[0].global_batch)
    all_rows, with_failures = walk(rule, start, script)
    rows, without = walk(rule, start, kept)
    committed = [row for row, tick in zip(all_rows, script, strict=True) if tick.is_committed]
    for left, right in zip(committed, rows, strict=True):
        if left != right:
            raise _failure(rule, f"with failed steps between: {left}; without them: {right}")
    if with_failures != without:
        raise _failure(rule, "failed steps changed the final state")


def check_resume[StateT](rule: Rule[StateT], seed: int) -> None:
    """Check that a run continues identically after its state round-trips through JSON."""
    script = random_script(rule, seed)
    place = begin(rule, script[0].global_batch)
    rows, _ = walk(rule, place, script)
    for tick, expected in zip(script, rows, strict=True):
        for state in (place.state, expected.state):
            text = json.dumps(rule.to_dict(state))
            restored = rule.from_dict(json.loads(text))
            if not (restored == state and json.dumps(rule.to_dict(restored)) == text):
                raise _failure(rule, f"{state} came back from to_dict as {restored}")
        resumed = Place(
            state=rule.from_dict(json.loads(json.dumps(rule.to_dict(place.state)))),
            step=place.step,
            samples=place.samples,
        )
        (row,), place = walk(rule, resumed, [tick])
        if row.numbers() != expected.numbers():
            raise _failure(
                rule,
                f"resumed at {row.at}: {row.numbers()}; without a restart: {expected.numbers()}",
            )


def check_ramps[StateT](rule: Rule[StateT], seed: int) -> None:
    """Check that the multiplier equals the target from the reported ``ramp_end`` on."""
    script = random_script(rule, seed)
    batch = script[-1].global_batch
    _, place = walk(rule, begin(rule, script[0].global_batch), script)
    first_rows, place = walk(rule, place, [Tick(global_batch=batch)])
    end = first_rows[0].ramp_end
    if end is not None and end - place.step >= SETTLE_STEPS:
        raise _failure(
            rule,
            f"a ramp announced at {first_rows[0].at} ends at step {end}, "
            f"more than {SETTLE_STEPS} steps later",
        )
    length = 8 if end is None else end - place.step + 8
    rows, _ = walk(rule, place, [Tick(global_batch=batch)] * length)
    for row in first_rows + rows:
        is_pending = end is not None and row.at.step < end
        if row.ramp_end != (end if is_pending else None):
            raise _failure(
                rule, f"ramp_end changed from {end} to {row.ramp_end} at step {row.at.step}"
            )
        if not is_pending and row.multiplier != row.target:
            raise _failure(
                rule,
                f"multiplier {row.multiplier!r} at step {row.at.step}, after the ramp; "
                f"it must be bit for bit the target {row.target!r}",
            )


def check_history[StateT](rule: Rule[StateT], seed: int) -> None:
    """Check that the settled multiplier depends only on the batch size. Skips noise-based rules."""
    if rule.needs_noise:
        return
    found: dict[int, float] = {}
    for offset in range(3):
        script = random_script(rule, seed + 1000 * (offset + 1), steps=40)
        _, place = walk(rule, begin(rule, script[0].global_batch), script)
        for batch in (rule.reference_batch, 4 * rule.reference_batch):
            settle = [Tick(global_batch=batch)]
            rows, place = walk(rule, place, settle)
            steps = 1
            while rows[-1].ramp_end is not None:
                rows, place = walk(rule, place, settle)
                steps += 1
                if steps >= SETTLE_STEPS:
                    raise _failure(rule, f"a ramp at global batch {batch} never ends")
            value = rows[-1].multiplier
            if found.setdefault(batch, value) != value:
                raise _failure(
                    rule,
                    f"settled at global batch {batch} with multiplier {value!r}, "
                    f"and by another history with {found[batch]!r}",
                )


def check_foreign_state[StateT](rule: Rule[StateT]) -> None:
    """Check that ``from_dict`` raises ValueError for another rule's state."""
    try:
        rule.from_dict({"no_rule_has_this_field": 1.0})
    except ValueError:
        return
    raise _failure(rule, "from_dict must raise ValueError for the state of another rule")


def check_rule[StateT](rule: Rule[StateT], *, seeds: int = 5) -> None:
    """Run all checks on ``seeds`` random scripts.

    Raises:
        AssertionError: a check failed.
    """
    check_declarations(rule)
    check_start(rule)
    check_foreign_state(rule)
    by_seed: tuple[Callable[[Rule[StateT], int], None], ...] = (
        check_values,
        check_purity,
        check_failed_steps,
        check_resume,
        check_ramps,
        check_history,
    )
    for seed in range(seeds):
        for check in by_seed:
            check(rule, seed)
