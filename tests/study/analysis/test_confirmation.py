"""S_conf, the median over fresh seeds, including misses and divergences."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from shoal.study.analysis.intervals import summarize_confirmations
from shoal.study.analysis.results import analyse
from shoal.study.analysis.search_summary import summarise
from shoal.study.analysis.tables import SearchData, StudyTables
from shoal.study.trials.records import CONFIRM, Curve, Goal, Outcome, SearchKey
from tests.study.planted import METRIC, Planted, Truth, list_crossings

STUDY = Planted(truths={"sgd": Truth(luck=0.3)}, batches=(8, 64), repeats=2)


def test_fresh_seeds_take_longer_than_the_winner():
    tables = STUDY.tables()
    goal = STUDY.goals[0]
    rows = [summarise(d, goal, STUDY.settings) for d in tables]
    best = {
        b: min((r for r in rows if r.key.global_batch == b), key=lambda r: r.steps) for b in (8, 64)
    }
    again = [STUDY.confirmation(best[b].winner.trial, seeds=20) for b in (8, 64)]
    found = summarize_confirmations([*again, *tables], goal, rows)
    assert [(c.curve, c.global_batch) for c in found] == [("sgd", 8), ("sgd", 64)]
    for entry in found:
        row = best[entry.global_batch]
        assert entry.search_steps == row.steps
        assert entry.steps == np.median(entry.steps_of_seeds)
        assert entry.ratio > 1.1
    table = analyse(StudyTables.of([*again, *tables]), STUDY.settings).main.rows
    with_confirmation = {(r.global_batch, r.repeat) for r in table if r.steps_confirmed is not None}
    assert with_confirmation == {(b, best[b].key.repeat) for b in (8, 64)}


def test_misses_and_divergences_count_as_infinite():
    goal = STUDY.goals[0]
    row = summarise(
        STUDY.search(SearchKey(curve="sgd", global_batch=8, repeat=0)), goal, STUDY.settings
    )
    data = STUDY.confirmation(row.winner.trial, seeds=10)
    curves = list(data.curves)
    outcomes = list(data.outcomes)
    for place in range(5):
        cut = Curve(evaluations=curves[place].evaluations[:2])
        curves[place], outcomes[place] = cut, Outcome.NOT_REACHED
    missed = SearchData(key=data.key, trials=data.trials, curves=curves, outcomes=outcomes)
    (entry,) = summarize_confirmations([missed], goal, [row])
    assert entry.steps_of_seeds.count(None) == 5
    assert entry.steps is None and entry.ratio is None and entry.search_steps == row.steps
    unfinished = SearchData(
        key=data.key, trials=data.trials, curves=curves, outcomes=[None] * 5 + outcomes[5:]
    )
    (entry,) = summarize_confirmations([unfinished], goal, [row])
    assert len(entry.steps_of_seeds) == 5 and entry.steps is not None


def test_confirmation_applies_only_to_the_goals_winner():
    goal = STUDY.goals[0]
    rows = [summarise(d, goal, STUDY.settings) for d in STUDY.tables() if d.key.global_batch == 8]
    best, other = sorted(rows, key=lambda r: r.steps)
    assert best.steps < other.steps
    second = STUDY.confirmation(other.winner.trial)
    assert summarize_confirmations([second], goal, rows) == []
    first = STUDY.confirmation(best.winner.trial)
    both = SearchData(
        key=first.key,
        trials=[*first.trials, *(replace(t, id=t.id + 10) for t in second.trials)],
        curves=[*first.curves, *second.curves],
        outcomes=[*first.outcomes, *second.outcomes],
    )
    assert summarize_confirmations([both], goal, rows) == summarize_confirmations(
        [first], goal, rows
    )
    (entry,) = summarize_confirmations([both], goal, [other])
    assert (entry.search_steps, entry.repeat) == (other.steps, other.key.repeat)
    assert entry.steps_of_seeds == tuple(list_crossings(second, goal))


def test_easier_goal_does_not_confirm_a_harder_one():
    easy, hard = STUDY.goals[0], Goal(metric=METRIC, value=0.09)
    data = STUDY.search(SearchKey(curve="sgd", global_batch=8, repeat=0))
    row = summarise(data, hard, STUDY.settings)
    assert row.winner is not None
    short = STUDY.confirmation(row.winner.trial)
    assert None in list_crossings(short, hard) and None not in list_crossings(short, easy)
    assert summarize_confirmations([short], hard, [row]) == []
    further = replace(STUDY, goals=(easy, hard)).confirmation(row.winner.trial)
    (entry,) = summarize_confirmations([further], hard, [row])
    assert entry.steps_of_seeds == tuple(list_crossings(further, hard)) and entry.steps is not None
    grown = SearchData(
        key=further.key,
        trials=[*further.trials, *(replace(t, id=t.id + 10) for t in short.trials)],
        curves=[*further.curves, *short.curves],
        outcomes=[*further.outcomes, *short.outcomes],
        draws=10,
    )
    assert summarize_confirmations([grown], hard, [row]) == [entry], (
        "what an earlier confirmation left"
    )


def test_ordinary_searches_are_ignored():
    tables = STUDY.tables()
    assert summarize_confirmations(list(tables), STUDY.goals[0], []) == []
    with pytest.raises(ValueError, match="is a confirmation"):
        key = SearchKey(curve="sgd", global_batch=8, repeat=CONFIRM)
        data = SearchData(key=key, trials=[], curves=[], outcomes=[])
        summarise(data, STUDY.goals[0], STUDY.settings)
