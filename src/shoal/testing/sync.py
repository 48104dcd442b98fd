"""A conformance suite for sync rules.

Check a custom rule before training with it::

    @pytest.mark.parametrize("workers", [1, 2, 3, 8])
    def test_my_rule(workers):
        check_rule(MyRule(sync_every=4), workers=workers)

The suite trains small quadratics with plain SGD and checks the interface described in
:mod:`shoal.sync.base`. Give the rule a short period. Each check can also be called separately.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import fields, replace
from typing import Any

import torch
from torch import Tensor

from shoal._support.tensors import states_equal
from shoal.errors import UsageError
from shoal.sync.base import Exchange, SyncRule
from shoal.sync.stacked import Stacked
from shoal.sync.states import remap_rows
from shoal.sync.wire import Wire
from shoal.testing.lockstep import in_lockstep
from shoal.testing.sync_formulas import FORMULAS
from shoal.testing.sync_task import (
    LAYOUT,
    LR,
    NUMBERS,
    Counters,
    Place,
    Task,
    begin,
    integer_trace,
    run,
    save_and_load,
    step,
    walk,
)


def span(rule: SyncRule[Any]) -> int:
    """Return enough steps for three rounds, or eight steps for a rule without rounds."""
    return 3 * (rule.period or 1) + 5


def same_values(left: Any, right: Any) -> bool:
    """Return whether two states are bitwise equal."""
    return all(
        states_equal(getattr(left, entry.name), getattr(right, entry.name))
        for entry in fields(left)
    )


def _require(holds: bool, rule: SyncRule[Any], message: str) -> None:
    if not holds:
        raise AssertionError(f"rule {rule.name!r}: {message}")


def _require_finite(x: Tensor, rule: SyncRule[Any], message: str) -> None:
    _require(bool(torch.isfinite(x).all()), rule, message)


def check_declarations(rule: SyncRule[Any]) -> None:
    """Check ``name``, ``alone``, ``period`` and ``center_at``."""
    _require(bool(rule.name), rule, "name is empty. Events and errors need it.")
    _require(
        bool(rule.alone), rule, "alone is empty. Describe what the rule reduces to with one worker."
    )
    period = rule.period
    _require(
        period is None or (isinstance(period, int) and period >= 1),
        rule,
        f"period must be None or an integer >= 1, got {period!r}",
    )
    exchange = Stacked(1)
    state = rule.init(torch.zeros((1, NUMBERS)), exchange, LAYOUT)
    found = {"server": exchange.has_server, "state": rule.center(state) is not None, None: True}
    _require(
        found[rule.center_at] and exchange.has_server == (rule.center_at == "server"),
        rule,
        f"center_at = {rule.center_at!r} does not match where init puts the center",
    )
    event = rule.degenerates(1, step=3)
    _require(
        event is not None and event.values.get("comes_to") == rule.alone,
        rule,
        "degenerates() must return an event with comes_to=alone for one worker",
    )
    _require(
        rule.degenerates(2, step=3) is None, rule, "degenerates() must return None for two workers"
    )


def check_alone(rule: SyncRule[Any]) -> None:
    """Check that one worker stays finite, and matches plain SGD if ``is_plain_alone``."""
    task, exchange = Task(), Stacked(1)
    rows, _, _ = run(rule, workers=1, steps=span(rule))
    x = task.start(1)
    for number, row in enumerate(rows):
        _require_finite(row.x, rule, f"not finite after step {number}, alone")
        x = x - task.gradients(x, exchange.ranks, number) * LR
        if rule.is_plain_alone:
            _require(
                torch.equal(row.x, x), rule, f"alone it is not plain SGD, first in step {number}"
            )


def check_purity[StateT: Counters](rule: SyncRule[StateT], workers: int) -> None:
    """Check that steps are deterministic and do not modify their inputs."""
    task, exchange = Task(), Stacked(workers)
    place = begin(rule, task, exchange)
    for _ in range(span(rule)):
        before = deepcopy((place.x, place.state))
        twin = deepcopy(exchange)
        following, _ = step(rule, task, exchange, place)
        again, _ = step(rule, task, twin, place)
        _require(
            torch.equal(before[0], place.x) and same_values(before[1], place.state),
            rule,
            f"step {place.step} has written into the weights or the state it was given",
        )
        _require(
            torch.equal(following.x, again.x) and same_values(following.state, again.state),
            rule,
            f"step {place.step}, asked twice, gives different answers",
        )
        place = following


def check_resume[StateT: Counters](rule: SyncRule[StateT], workers: int) -> None:
    """Check that saving and loading the state after any step changes nothing."""
    task, exchange = Task(), Stacked(workers)
    expected, _, _ = run(rule, workers=workers, steps=span(rule))
    place = begin(rule, task, exchange)
    for number, row in enumerate(expected):
        loaded = save_and_load(rule, place.state)
        _require(
            same_values(loaded, place.state),
            rule,
            f"the state before step {number} came back changed",
        )
        place, outcome = step(rule, task, exchange, replace(place, state=loaded))
        _require(
            outcome.is_round == row.is_round,
            rule,
            f"step {number}: {'a' if row.is_round else 'no'} round, but not so after a restart",
        )
        _require(
            torch.equal(outcome.x, row.x), rule, f"step {number} differs after a restart before it"
        )


def check_foreign_state(rule: SyncRule[Any]) -> None:
    """Check that the state of another rule or version raises ValueError."""
    exchange = Stacked(1)
    values = rule.state_dict(begin(rule, Task(), exchange).state)
    for changed in ({"rule": "another"}, {"format": -1}, {"no_rule_has_this_field": 1}):
        try:
            rule.load_state_dict({**values, **changed})
        except ValueError:
            continue
        _require(False, rule, f"load_state_dict accepted a state with {changed}")


def check_counter(rule: SyncRule[Any], workers: int) -> None:
    """Check that rounds happen exactly at multiples of the period."""
    rows, place, _ = run(rule, workers=workers, steps=span(rule))
    _require(
        place.state.steps == len(rows), rule, f"{len(rows)} steps counted as {place.state.steps}"
    )
    if rule.period is None:
        return
    rounds = [number + 1 for number, row in enumerate(rows) if row.is_round]
    if workers == 1 and not rounds:
        return
    begins = rule.capabilities.warmup_steps or 0
    due = [n for n in range(1, len(rows) + 1) if n > begins and (n - begins) % rule.period == 0]
    _require(rounds == due, rule, f"rounds after steps {rounds}; they are due after {due}")


def check_early_round[StateT: Counters](rule: SyncRule[StateT], workers: int) -> None:
    """Check that an early round, as under the total-count trigger, restarts the period."""
    task, exchange = Task(), Stacked(workers)
    _, place = walk(rule, task, exchange, begin(rule, task, exchange), (rule.period or 1) + 1)
    for _ in range(3):
        at, state = rule.before_step(place.state, place.x)
        signals = task.signals(at, exchange.ranks, LR)
        gradients = task.gradients(at, exchange.ranks, place.step)
        gradients, state = rule.reduce_gradients(state, gradients, exchange, signals)
        state = rule.observe(state, signals)
        outcome = rule.exchange_round(state, at - gradients * LR, exchange, signals)
        _require_finite(outcome.x, rule, "not finite after an early round")
        _require(
            rule.period is None or outcome.state.since == 0,
            rule,
            f"since must be 0 after an early round, got {outcome.state.since}",
        )
        _require(outcome.state.steps == place.step + 1, rule, "an early round lost count of steps")
        place = Place(x=outcome.x, state=outcome.state, step=place.step + 1)


def check_one_row_each(rule: SyncRule[Any], workers: int, *, tolerance: float = 0.0) -> None:
    """Check that separate workers match stacked rows.

    Rules with matrix products need a positive relative ``tolerance``, because rounding depends on the
    shape.
    """
    expected, _, _ = run(rule, workers=workers, steps=span(rule))
    task = Task()

    def work(exchange: Exchange) -> list[Tensor]:
        rows, _ = walk(rule, task, exchange, begin(rule, task, exchange), span(rule))
        return [row.x for row in rows]

    found = in_lockstep(workers, work)
    for number, row in enumerate(expected):
        together = torch.cat([worker[number] for worker in found])
        _require(
            torch.allclose(together, row.x, rtol=tolerance, atol=tolerance),
            rule,
            f"step {number}: separate workers differ from stacked ones, so the rule reads rows "
            "that are not its own",
        )


def check_bad_scores(rule: SyncRule[Any], workers: int) -> None:
    """Check that one worker's NaN loss leaves all weights finite."""
    if workers < 2:
        return
    rows, _, _ = run(rule, workers=workers, steps=span(rule), task=Task(bad_losses=frozenset({0})))
    _require_finite(
        rows[-1].x,
        rule,
        "weights are not finite after one worker reported a loss that is not a number",
    )


def check_no_samples(rule: SyncRule[Any], workers: int) -> None:
    """Check that a worker without samples does no harm and never leads."""
    if workers < 2:
        return
    idle = workers - 1
    rows, _, _ = run(rule, workers=workers, steps=span(rule), task=Task(idle=frozenset({idle})))
    _require_finite(rows[-1].x, rule, "weights are not finite with an idle worker")
    leaders = [event.values.get("leader") for row in rows for event in row.events]
    _require(idle not in leaders, rule, "a worker without samples led a round")


def check_unused_branch(rule: SyncRule[Any], workers: int) -> None:
    """Check that an unused parameter on one worker does not make equal replicas differ."""
    if workers < 2:
        return
    usual, _, _ = run(rule, workers=workers, steps=span(rule))
    rows, _, _ = run(rule, workers=workers, steps=span(rule), task=Task(branchless=frozenset({0})))
    for number, (row, other) in enumerate(zip(rows, usual, strict=True)):
        _require_finite(row.x, rule, f"not finite after step {number}")
        if any(event.values.get("excluded") for event in row.events):
            continue  # The unused parameter can raise that worker's loss beyond a gate's margin.
        _require(
            bool((row.x == row.x[0]).all()) or not bool((other.x == other.x[0]).all()),
            rule,
            f"workers differ after step {number} because one of them did not use a parameter",
        )


def check_joins[StateT: Counters](rule: SyncRule[StateT], workers: int) -> None:
    """Check that mid-period membership changes preserve counters and the remaining workers."""
    task, exchange = Task(), Stacked(workers)
    place = begin(rule, task, exchange)
    _, place = walk(rule, task, exchange, place, (rule.period or 1) + 1)
    for now in (workers + 1, 1, 3, workers):
        before = place.x.shape[0]
        joined = tuple(range(before, now))
        rows = [rank if rank < before else 0 for rank in range(now)]
        state = remap_rows(place.state, rows, joined=joined)
        _require(
            (state.steps, state.since) == (place.state.steps, place.state.since),
            rule,
            f"counts changed when the workers went from {before} to {now}",
        )
        following = Stacked(now)
        following.adopt(exchange)
        exchange = following
        x, state = rule.welcome(state, place.x[rows], joined, exchange)
        stayed = min(before, now)
        _require(torch.equal(x[:stayed], place.x[:stayed]), rule, "a join moved existing workers")
        place = replace(place, x=x, state=state)
        done = place.step
        _, place = walk(rule, task, exchange, place, span(rule))
        _require(place.x.shape == (now, NUMBERS), rule, f"not {now} rows with {now} workers")
        _require_finite(place.x, rule, f"not finite with {now} workers")
        _require(place.state.steps == done + span(rule), rule, "steps were lost in a join")


def check_bytes(
    rule: SyncRule[Any],
    workers: int,
    formula: Callable[[Any, int, int, int], int | None] | None = None,
) -> None:
    """Check the payload against a formula; by default, the rule's entry in ``FORMULAS``, if any.

    ``formula(rule, workers, model_bytes, steps)`` returns bytes, or None if they depend on the data.
    """
    formula = formula or FORMULAS.get(rule.name)
    if formula is None:
        return
    task, exchange = Task(), Stacked(workers)
    place = begin(rule, task, exchange)
    at_start = exchange.traffic.total_bytes()
    steps = 4 * (rule.period or 1) * rule.capabilities.fragments
    steps += rule.capabilities.warmup_steps or 0
    walk(rule, task, exchange, place, steps)
    found = exchange.traffic.total_bytes() - at_start
    expected = formula(rule, workers, 4 * NUMBERS, steps)
    _require(
        expected is None or found == expected,
        rule,
        f"{found} bytes in {steps} steps of {workers} workers; the formula says {expected}",
    )


def check_small_updates(rule: SyncRule[Any], workers: int) -> None:
    """Check that a bfloat16 wire keeps updates that are far below its resolution of the weights."""
    task = Task(dtype=torch.float64)

    def move(wire: Wire, distance: float = 0.0) -> Tensor:
        exchange, x = Stacked(workers, wire=wire), task.start(1).repeat(workers, 1)
        state = rule.init(x, exchange, LAYOUT)
        if getattr(state, "origin", None) is not None:
            state = replace(state, origin=state.origin - distance)
        place = Place(x=x, state=state)
        for _ in range(span(rule)):
            place, _ = step(rule, task, exchange, place, lr=1e-6)
        return place.x - x

    exact, advice = move("full"), "Send weights inside shoal.sync.wire.sending_changes()."
    error = float((move("bf16") - exact).norm() / exact.norm())
    _require(error < 0.02, rule, f"wire='bf16' changes small updates by {error:.0%}. {advice}")
    # Far from a fixed origin, workers cannot resolve their differences, but must keep their progress.
    kept = float((move("bf16", 0.3) * exact).sum() / exact.square().sum())
    _require(
        0.9 < kept < 1.1, rule, f"late in a run, wire='bf16' keeps {kept:.0%} of small updates"
    )


def check_rule(
    rule: SyncRule[Any], *, workers: int, tolerance: float = 0.0, wire: Wire = "full"
) -> None:
    """Run all conformance checks.

    Args:
        tolerance: Passed to :func:`check_one_row_each`.
        wire: With ``"bf16"``, also run :func:`check_small_updates`.

    Raises:
        AssertionError: A check failed.
    """
    check_declarations(rule)
    check_foreign_state(rule)
    if workers == 1:
        check_alone(rule)
    check_purity(rule, workers)
    check_resume(rule, workers)
    check_counter(rule, workers)
    check_early_round(rule, workers)
    check_bad_scores(rule, workers)
    check_no_samples(rule, workers)
    check_unused_branch(rule, workers)
    check_joins(rule, workers)
    check_bytes(rule, workers)
    check_one_row_each(rule, workers, tolerance=tolerance)
    if wire == "bf16":
        check_small_updates(rule, workers)


def check_trace(
    rule: SyncRule[Any],
    *,
    workers: int,
    steps: int,
    golden: Mapping[str, list[list[float]]],
    key: str,
) -> None:
    """Compare the rule's integer trace with ``golden[key]`` exactly.

    Raises:
        AssertionError: A step differs.
        UsageError: ``key`` is not in ``golden``.
    """
    if key not in golden:
        raise UsageError(f"There is no golden trace {key!r}. Record one with integer_trace().")
    found = integer_trace(rule, workers=workers, steps=steps)
    for number, (row, expected) in enumerate(zip(found, golden[key], strict=True)):
        _require(row == expected, rule, f"{key}: step {number} gives {row}; stored is {expected}")
