"""Conformance suite for training engines.

    from tests.support.engines import check_engine

    def test_my_engine() -> None:
        check_engine(MyEngine, task)

A trial's weights must match a plain training loop up to rounding and be bitwise independent of
other trials. Each check is also callable on its own.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from shoal.study.engines.autotuning import (
    TOLERANCE,
    copied,
    largest_difference,
    same_bits,
    trained,
    trials_of,
)
from shoal.study.engines.contract import Engine, SavedTrial
from shoal.study.engines.eager import EagerEngine
from shoal.study.engines.task import Task
from shoal.study.trials.records import Trial

MakeEngine = Callable[[Task], Engine]

STEPS = 4
"""Steps before weights are compared. Longer runs amplify rounding differences."""


def check_engine(make: MakeEngine, task: Task, *, trials: int = 5) -> None:
    """Run all checks.

    Args:
        make: creates an engine for a task; called several times.
        trials: number of trials, >= 2. Use more than fit in one stack to test swapping.

    Raises:
        AssertionError: a check failed.
    """
    check_names_and_refusals(make, task)
    check_equals_plain_loop(make, task, trials_of(task, trials))
    check_outputs(make, task, trials_of(task, trials))
    check_cut_of_calls(make, task, trials_of(task, trials))
    check_company(make, task, trials_of(task, trials))
    check_save_and_restore(make, task, trials_of(task, trials))
    check_diverging_neighbour(make, task, trials_of(task, trials))
    check_uneven_lengths(make, task, trials_of(task, trials))


def _admit(engine: Engine, trials: Sequence[Trial]) -> Engine:
    for trial in trials:
        engine.admit(trial)
    return engine


def _assert_weights(
    engine: Engine, expected: Mapping[int, Mapping[str, Tensor]], fault: str
) -> None:
    """Assert that trials have these weights bit for bit. ``{}`` in ``fault`` is a trial's id."""
    for number, weights in expected.items():
        assert same_bits(engine.weights(number), weights), fault.format(number)


def check_names_and_refusals(make: MakeEngine, task: Task) -> None:
    """Check parameter names, initial weights, and that a trial cannot be admitted twice."""
    engine, (trial, other) = make(task), trials_of(task, 2)
    engine.admit(trial)
    model = task.initial(trial.seed)
    expected = dict(model.named_parameters()) | dict(model.named_buffers())
    assert same_bits(engine.weights(trial.id), copied(expected)), (
        "weights at step 0 differ from a model built from the seed"
    )
    assert engine.step(trial.id) == 0 and all(map(math.isnan, engine.losses(trial.id)))
    try:
        engine.admit(trial)
    except ValueError:
        pass
    else:
        raise AssertionError("admitting a trial twice must raise ValueError")
    engine.advance({trial.id: 0})
    assert engine.step(trial.id) == 0, "advancing a trial to its current step must do nothing"
    engine.admit(other)
    portions = engine.portions([trial.id, other.id])
    assert sorted(n for portion in portions for n in portion) == sorted([trial.id, other.id]), (
        "portions must hold each trial once"
    )


def check_equals_plain_loop(
    make: MakeEngine, task: Task, trials: Sequence[Trial], *, steps: int = STEPS
) -> None:
    """Check that parameters, buffers and losses match a plain loop up to rounding."""
    engine, plain = make(task), EagerEngine(task)
    ours, theirs = trained(engine, trials, steps), trained(plain, trials, steps)
    for number, weights in theirs.items():
        difference, name = largest_difference(ours[number], weights)
        assert difference <= TOLERANCE, (
            f"{name} of trial {number} differs from the plain loop by {difference:.1e} after {steps} steps"
        )
        assert engine.step(number) == steps
        for mine, plains in zip(engine.losses(number), plain.losses(number), strict=True):
            close = math.isclose(mine, plains, rel_tol=1e-4, abs_tol=1e-6)
            assert close or not (math.isfinite(mine) or math.isfinite(plains)), (
                f"trial {number} has the losses {engine.losses(number)}, not {plain.losses(number)}"
            )


def check_outputs(make: MakeEngine, task: Task, trials: Sequence[Trial]) -> None:
    """Check that ``outputs`` matches the model for any subset of trials and has no side effects."""
    engine = make(task)
    weights = trained(engine, trials, STEPS)
    inputs = task.workload.split("val")[0].to(task.device)
    for asked in (list(weights), [trials[-1].id], [trial.id for trial in reversed(trials)][:2]):
        found = engine.outputs(asked, inputs)
        if found is None:
            continue
        for number, output in zip(asked, found.unbind(0), strict=True):
            model = task.initial(0).eval()
            with torch.no_grad():
                expected = torch.func.functional_call(model, weights[number], (inputs,))
            difference, _ = largest_difference({"outputs": output}, {"outputs": expected})
            assert difference <= TOLERANCE, f"outputs of trial {number} differ by {difference:.1e}"
    _assert_weights(engine, weights, "outputs() modified trial {}")


def check_cut_of_calls(make: MakeEngine, task: Task, trials: Sequence[Trial]) -> None:
    """Check that results do not depend on how steps are split across ``advance`` calls."""
    whole = trained(make(task), trials, 9)
    for cuts in (range(1, 10), (2, 9), (5, 6, 9)):
        engine = _admit(make(task), trials)
        for step in cuts:
            engine.advance({trial.id: step for trial in trials})
        fault = f"trial {{}} depends on how its steps were cut into calls, here {list(cuts)}"
        _assert_weights(engine, whole, fault)


def check_company(make: MakeEngine, task: Task, trials: Sequence[Trial]) -> None:
    """Check that a trial is bitwise independent of its slot and of the other trials."""
    together = trained(make(task), trials, STEPS)
    backwards = trained(make(task), list(reversed(trials)), STEPS)
    for number, weights in together.items():
        assert same_bits(backwards[number], weights), f"trial {number} depends on its slot"
    for count in range(1, len(trials)):
        engine = make(task)
        fewer = {number: together[number] for number in trained(engine, trials[:count], STEPS)}
        fault = f"trial {{}} differs between runs with {count} and {len(trials)} trials"
        _assert_weights(engine, fewer, fault)
    one_by_one = _admit(make(task), trials)
    for trial in reversed(trials):
        one_by_one.advance({trial.id: STEPS})
    fault = "trial {} was touched while others were advanced, or depends on them"
    _assert_weights(one_by_one, together, fault)


def check_save_and_restore(make: MakeEngine, task: Task, trials: Sequence[Trial]) -> None:
    """Check that a saved trial continues identically in another engine and slot."""
    straight = make(task)
    final = trained(straight, trials, 8)
    for pause in (0, 3):
        first = make(task)
        trained(first, trials, pause)
        saved = {trial.id: first.save(trial.id) for trial in trials}
        kept = {n: copied(s.tensors) for n, s in saved.items()}
        first.advance({trial.id: 8 for trial in trials})
        second = make(task)
        for trial in reversed(trials):
            _check_saved(saved[trial.id], kept[trial.id], pause)
            second.admit(trial, saved[trial.id])
            assert second.step(trial.id) == pause
            assert _same_numbers(
                second.losses(trial.id), (saved[trial.id].first_loss, saved[trial.id].recent_loss)
            ), "losses are not restored"
        second.advance({trial.id: 8 for trial in trials})
        for engine, what in ((first, "saving"), (second, "restoring")):
            _assert_weights(
                engine, final, f"{what} trial {{}} at step {pause} changed what followed"
            )
        for trial in trials:
            assert _same_numbers(second.losses(trial.id)[:1], straight.losses(trial.id)[:1])


def _check_saved(saved: SavedTrial, kept: Mapping[str, Tensor], step: int) -> None:
    assert saved.step == step
    for name, tensor in saved.tensors.items():
        assert name.startswith(("p/", "b/", "o/")), f"{name} is not named p/, b/ or o/"
        assert tensor.is_contiguous() and tensor.device.type == "cpu"
        assert tensor.untyped_storage().nbytes() == tensor.nbytes, f"{name} is a view, not a copy"
    assert same_bits(saved.tensors, kept), "further training modified a saved trial"


def _same_numbers(one: Sequence[float], other: Sequence[float]) -> bool:
    return all(a == b or (math.isnan(a) and math.isnan(b)) for a, b in zip(one, other, strict=True))


def check_diverging_neighbour(make: MakeEngine, task: Task, trials: Sequence[Trial]) -> None:
    """Check that a diverging trial reports a non-finite loss and does not affect other trials."""
    alone = trained(make(task), trials, STEPS)
    parameters = {**trials[0].parameters, "lr": 1e35}
    number = 1 + max(trial.id for trial in trials)
    wild = replace(trials[0], id=number, parameters=parameters, seed=1, address="f" * 16)
    engine = make(task)
    middle = len(trials) // 2
    trained(engine, [*trials[:middle], wild, *trials[middle:]], STEPS)
    assert not math.isfinite(engine.losses(wild.id)[1]), (
        f"a learning rate of 1e35 left the loss at {engine.losses(wild.id)[1]}"
    )
    assert math.isfinite(engine.losses(wild.id)[0])
    _assert_weights(engine, alone, "trial {} was touched by a neighbour that diverged")
    engine.release(wild.id)
    engine.admit(wild)
    model = task.initial(wild.seed)
    again = engine.weights(wild.id)
    assert same_bits(
        {n: again[n] for n, _ in model.named_parameters()}, copied(dict(model.named_parameters()))
    ), "a released slot was not cleaned"


def check_uneven_lengths(make: MakeEngine, task: Task, trials: Sequence[Trial]) -> None:
    """Check trials that end at different steps, and the reuse of their slots."""
    lengths = {trial.id: 1 + 3 * (trial.id % 3) + trial.id // 3 for trial in trials}
    expected = {t.id: trained(make(task), [t], lengths[t.id])[t.id] for t in trials}
    engine = _admit(make(task), trials)
    engine.advance(lengths)
    _assert_weights(engine, expected, "trial {} differs when trained with trials of other lengths")
    late = trials_of(task, len(trials), first=100)
    engine = _admit(make(task), trials)
    for number, (old, new) in enumerate(zip(trials, late, strict=True)):
        engine.advance({old.id: lengths[old.id]})
        assert same_bits(engine.weights(old.id), expected[old.id])
        engine.release(old.id)
        engine.admit(new)
        engine.advance({entry.id: 2 for entry in late[: number + 1]})
    followed = trained(make(task), late, 2)
    _assert_weights(engine, followed, "trial {} differs when it reuses a slot")
