"""A long run's files stay small, and give the results of the whole ones."""

import gc
import io
import math
import shutil
import weakref

import numpy as np
import pytest
import torch

import shoal
from shoal._support import history, thinning
from shoal._support.history import BoundedJournal
from shoal._support.journal import read
from shoal.errors import ExchangeFailed, UsageError
from shoal.launcher import rundir
from shoal.launcher.agent import MetricsForwarder
from shoal.launcher.membership.inbox import RowInbox
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.table import KEPT_EXITS
from shoal.launcher.outputs import console, metrics
from shoal.launcher.outputs.summary import build_summary, check_goal
from shoal.report.run import load_run


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setenv("SHOAL_HISTORY_MB", "0.03")
    monkeypatch.setattr(history, "RECENT_ROWS", 10)
    monkeypatch.setattr(thinning, "INTERVALS", 32)


def write(path, rows):
    journal = BoundedJournal(path)
    for row in rows:
        journal.append(row)
    journal.close()


def make_steps(first, last, *, rank=0, delay=0, shift=0, branch="a", parent="a"):
    """Steps of one second and eight samples. The first one continues the branch ``parent``."""
    noise = {"squares": 0.75, "pieces": 1, "share": 0.5, "mean_square": 1.0, "compute_seconds": 0.5}
    for step in range(first, last + 1):
        before = f"{parent if step == first else branch}{step - 1}"
        row = {"step": step, "commits": step, "row": f"{branch}{step}", "time": step + delay}
        row |= {"parent_row": before if step > 1 else "", "loss": 1 / step, "epoch": 0}
        row |= {"from": 8 * step - 8 + shift, "to": 8 * step + shift, "samples": 8 * step + shift}
        row |= {"workers": 2, "rank": rank, "global_batch": 8, "own_samples": 4}
        yield row | ({"noise": noise} if step % 8 == 1 else {})


def write_run(run):
    """A takeover after step 300, repeated and missed samples, and a restart that undoes steps 778 to 900."""
    kinds = {0: "start", 305: "takeover", 2000: "fleet_lost"}
    write(run / "events.jsonl", [{"kind": kind, "time": time} for time, kind in kinds.items()])
    write(run / "metrics/w0.jsonl", make_steps(1, 300, rank=1))
    rows = [*make_steps(1, 300), *make_steps(301, 500, delay=9)]
    rows += [*make_steps(501, 600, delay=9, shift=-3), *make_steps(601, 900, delay=9, shift=2)]
    write(run / "metrics/x1.jsonl", rows)
    write(run / "metrics/w2.jsonl", make_steps(778, 1500, delay=2000, shift=2, branch="b"))


@pytest.mark.parametrize("thinner", ["writer", "reader", "supervisor"])
@pytest.mark.fast_cases(1)
def test_thinning_changes_no_total(tmp_path, monkeypatch, thinner):
    whole, thinned = tmp_path / "whole/run", tmp_path / "run"
    with monkeypatch.context() as patch:
        patch.setenv("SHOAL_HISTORY_MB", "inf")
        write_run(whole)
    expected, expected_run = build_summary(whole, 0), load_run(whole)
    assert (expected["samples_repeated"], expected["samples_missed"]) == (3, 5)
    assert expected["takeovers"] == [{"step": 300, "seconds_without_progress": 10}]
    if thinner == "writer":
        write_run(thinned)
        assert all(path.stat().st_size < 50_000 for path in thinned.glob("metrics/*"))
    else:
        shutil.copytree(whole, thinned)
    if thinner == "reader":
        monkeypatch.setattr(metrics, "MAX_WHOLE_JOURNALS", 0)
    if thinner == "supervisor":
        metrics.FormerMetricsThinner(thinned, "w0".__eq__, lambda: None).thin()
        assert len(read(thinned / "metrics/w0.jsonl")) == 300
    found = build_summary(thinned, 0)
    noise = expected.pop("noise_scale")["samples"]
    assert found.pop("noise_scale")["samples"] == pytest.approx(noise)
    assert found == expected
    run = load_run(thinned, thinned=True)
    assert len(run.steps) < 400
    assert (run.workers, run.counts) == (expected_run.workers, expected_run.counts)
    steps = load_run(thinned).steps
    assert np.array_equal(steps.step, expected_run.steps.step)
    assert steps.loss.sum() == pytest.approx(expected_run.steps.loss.sum(), rel=1e-3)


def test_a_gap_does_not_hide_the_history_before_it(tmp_path):
    write(tmp_path / "events.jsonl", [{"kind": "takeover", "time": time} for time in (12, 33)])
    write(tmp_path / "metrics/w0.jsonl", [*make_steps(1, 10), *make_steps(11, 20, delay=4)])
    write(tmp_path / "metrics/x1.jsonl", make_steps(26, 43, delay=8))
    summary = build_summary(tmp_path, 0)
    assert [each["seconds_without_progress"] for each in summary["takeovers"]] == [5, 5]
    keys = ("steps", "goodput", "samples_used", "samples_missed", "samples_unverified")
    assert [summary[key] for key in keys] == [43, 0.8, 344, 0, 40]
    assert load_run(tmp_path).counts["missed"] == 0


def test_logged_values_keep_their_mean_and_extremes_and_rare_ones_stay(tmp_path):
    losses = [math.nan] + [0.1 if step == 700 else 1.0 for step in range(1, 3000)]
    rows = [{"step": s, "values": {"loss": loss, "n": s}} for s, loss in enumerate(losses)]
    rare = [{"step": step, "values": {"bleu": step}} for step in range(0, 3000, 100)]
    write(tmp_path / "logged/w0.jsonl", sorted(rows + rare, key=lambda row: row["step"]))
    found = read(tmp_path / "logged/w0.jsonl")
    del found[0]["thinned"]
    assert len(found) < 800 and [row for row in found if "bleu" in row["values"]] == rare
    totals = (row.get("mean", row["values"]).get("n", 0) * row.get("merged", 1) for row in found)
    assert sum(totals) == pytest.approx(sum(range(3000)))
    advice = {"goal": "train/loss<0.5", "predicted_steps": 1}
    goal = check_goal(tmp_path, [{"kind": "start", "overrides": advice}], [])
    assert goal["best"] == 0.1 and goal["previous_step"] < 700 <= goal["step"]


@pytest.mark.parametrize("first_steps", [3, 101])
def test_logged_values_of_two_fleets_stay_apart(first_steps):
    rows = [{"step": step, "values": {"loss": 0}} for step in range(first_steps)]
    for start in (0, 200, 400):
        rows += [{"step": start + step, "values": {"loss": 1}} for step in range(200)]
        rows = thinning.thin_series(rows)
    assert len(rows) < 64 and all(row.get("min") == row.get("max") for row in rows)


def test_evaluations_of_different_models_stay_apart():
    rows = [
        {"kind": "evaluate", "name": "test", "step": step, "scores": {"loss": loss}, **model}
        for step in range(2000)
        for loss, model in ((0, {}), (1, {"which": "mean"}))
    ]
    thinned = thinning.thin_series(rows)
    assert len(thinned) < len(rows)
    assert all(row.get("min") == row.get("max") for row in thinned)


def test_readers_keep_everything_without_a_limit(tmp_path, monkeypatch):
    monkeypatch.setenv("SHOAL_HISTORY_MB", "inf")
    for module in (history, metrics):
        monkeypatch.setattr(module, "DEFAULT_LIMIT_BYTES", 1)
    write(tmp_path / "metrics/w0.jsonl", make_steps(1, 200))
    write(tmp_path / "events.jsonl", [{"kind": "round"}] * 200)
    assert len(dict(metrics.read_metrics(tmp_path))["w0"]) == 200
    assert len(rundir.read_events(tmp_path)) == 200


def test_only_periodic_events_are_merged(tmp_path):
    kinds = ["round" if step % 50 else "kill" for step in range(3000)]
    rows = [{"kind": kind, "step": step, "leader": step % 2} for step, kind in enumerate(kinds)]
    write(tmp_path / "events.jsonl", rows)
    found = rundir.read_events(tmp_path)
    assert len(found) < 900 and sum(row["kind"] == "kill" for row in found) == 60
    assert sum(row.get("merged", 1) for row in found if row["leader"]) == 1500


def test_a_replaced_supervisor_does_not_rewrite_the_events(tmp_path):
    journal = BoundedJournal(tmp_path / "events.jsonl", check=lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        for step in range(3000):
            journal.append({"kind": "round", "step": step})
    assert len(read(journal.path)) == step


@pytest.mark.parametrize("every", [5, 500], ids=["steadily", "after outages"])
def test_forwarding_continues_after_the_file_is_thinned(tmp_path, every):
    inbox = RowInbox()

    class Client:
        def call(self, _route, body, **_):
            return {"next": inbox.receive(**body)}

    forwarder = MetricsForwarder(Client(), tmp_path)
    for first in range(1, 1000, every):
        write(tmp_path / "metrics/x1.jsonl", make_steps(first, first + every - 1))
        forwarder.forward("x1")
    write(tmp_path / "far/metrics/x1.jsonl", [row for _, row in inbox.drain()])
    summary = build_summary(tmp_path / "far", 0)
    assert (summary["steps"], summary["samples_used"], summary["samples_repeated"]) == (
        1000,
        8000,
        0,
    )
    assert "samples_unverified" not in summary
    assert rundir.count_metrics(tmp_path, "x1") == 1000


def test_a_log_keeps_both_ends_and_the_console_shows_every_line_once(tmp_path, monkeypatch):
    monkeypatch.setattr(console, "REPLAY_SECONDS", -1)
    screen = io.StringIO()
    shown = console.RunConsole(screen, tmp_path)
    path = rundir.log_file(tmp_path, "w0")
    path.parent.mkdir()
    lines = [f"line {number}\n" for number in range(40_000)]
    with path.open("ab", buffering=0) as log:
        for first in range(0, len(lines), 500):
            log.write("".join(lines[first : first + 500]).encode())
            shown.follow({"w0": "w0"})
            assert path.stat().st_size <= 120_000
    assert screen.getvalue().splitlines(keepends=True) == lines
    header, *kept = path.read_text().splitlines(keepends=True)
    assert "thinned" in header and set(kept) < set(lines)
    assert kept[:500] == lines[:500] and kept[-2000:] == lines[-2000:]


@pytest.mark.parametrize("text", ["0", "-1", "4 MB", "nan"])
def test_a_wrong_limit_is_refused(monkeypatch, text):
    monkeypatch.setenv("SHOAL_HISTORY_MB", text)
    with pytest.raises(UsageError, match="SHOAL_HISTORY_MB must be"):
        history.read_limit_bytes()


@pytest.mark.parametrize("is_local", [False, True], ids=["all-reduce", "local steps"])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_a_fleet_bounds_its_own_metrics(tmp_path, is_local):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    options = {"sync": shoal.sync.LocalSGD(sync_every=4)} if is_local else {}
    fleet = shoal.init(model, optimizer, run_dir=tmp_path, **options)
    for _ in fleet.epochs(100):
        for (x,) in fleet.batches((torch.ones(7, 1),), local_batch=2):
            fleet.backward(model(x).square().mean())
            fleet.step()
    fleet.close()
    assert len(read(tmp_path / "metrics/w0.jsonl")) < 130
    summary = build_summary(tmp_path, 0)
    assert (summary["steps"], summary["samples_used"], summary["samples_repeated"]) == (400, 700, 0)
    assert [(each.steps, each.samples) for each in load_run(tmp_path).workers] == [(400, 700)]


def test_the_supervisor_forgets_old_exits_but_not_their_join_requests():
    registry = WorkerRegistry(start=2)
    survivor = registry.add().name
    for commits in range(1, 2 * KEPT_EXITS + 1):
        name = registry.add().name
        registry.routes.on_announce(name, 1)
        for each in (survivor, name):
            registry.routes.on_progress(each, {"commits": commits}, 0.0)
        registry.record_exit(name, -9)
    assert len(registry.members()) == KEPT_EXITS + 3
    assert registry.routes.state_for(survivor)["joins"] == 2 * KEPT_EXITS


def test_a_failed_step_is_freed_without_a_collection():
    class Failure(ExchangeFailed):
        def __init__(self):
            failures.add(self)

    class FailingWorld(shoal.VirtualWorld):
        has_failed = False

        def all_reduce(self, *args, **kwargs):
            work = super().all_reduce(*args, **kwargs)
            return work if self.has_failed else self

        def wait(self):
            self.has_failed = True
            raise Failure

    failures = weakref.WeakSet()
    model = torch.nn.Linear(1, 1)
    world = FailingWorld(2)
    fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.01), world=world)
    gc.disable()
    try:
        for (x,) in fleet.batches((torch.ones(8, 1),), local_batch=2):
            fleet.backward(model(x).mean())
            fleet.step()
        assert world.has_failed and not failures
    finally:
        gc.enable()
        fleet.close()
