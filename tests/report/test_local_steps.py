"""The report, the summary and the progress line count all workers under a sync rule, at any speeds."""

import numpy as np
import pytest

from shoal._support.thinning import thin_steps
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.outputs.display import RunStatusTracker
from shoal.launcher.outputs.local_steps import LocalSteps
from shoal.launcher.outputs.summary import build_summary
from shoal.papers.advice.slow_links import _measure_step_share
from shoal.report.figures import compute_throughput
from shoal.report.run import load_run
from tests.report.conftest import write_lines

BATCH = 10
LOSSES = {"w0": 5.0, "w1": 1.0}


class Logs:
    """The journals of two workers. In each period, both train for 12 seconds."""

    def __init__(self, directory, trigger, *, has_groups=False):
        self.directory, self.trigger, self.has_groups = directory, trigger, has_groups
        self.rows = {name: [] for name in LOSSES}
        self.events = []
        self.time, self.step, self.cursor, self.commits = 1000.0, 0, 0, 0
        self.start()

    def add(self, kind, **values):
        self.events.append({"kind": kind, "time": self.time, **values})

    def start(self):
        self.time += 1
        self.add("start")
        self.add("describe", config={"trigger": self.trigger})
        for group, name in enumerate(LOSSES):
            self.add("worker_started", worker=name, group=group if self.has_groups else None)

    def train(self, *counts):
        """Add a period in which the workers make ``counts`` steps."""
        self.commits += 1
        workers = 1 if self.has_groups else 2
        for (name, rows), count in zip(self.rows.items(), counts, strict=True):
            first = len(rows) if self.has_groups else self.step
            cursor = first * BATCH if self.has_groups else self.cursor
            prefix = name * self.has_groups
            for done in range(1, count + 1):
                step, end = first + done, cursor + done * workers * BATCH
                row = {"step": step, "commits": self.commits, "local": True, "epoch": 0}
                row |= {"row": f"{prefix}{step}", "parent_row": f"{prefix}{step - 1}" * (step > 1)}
                row |= {"from": end - workers * BATCH, "to": end, "samples": end}
                row |= {"workers": workers, "global_batch": workers * BATCH, "own_samples": BATCH}
                rows.append(row | {"loss": LOSSES[name], "time": self.time + 12 * done / count})
        self.time += 12
        self.step += max(counts)
        self.cursor += BATCH * sum(counts)
        self.add("round", step=len(self.rows["w0"]), leader="w1")

    def write(self, thin=list):
        write_lines(self.directory / "events.jsonl", self.events)
        for name, rows in self.rows.items():
            write_lines(self.directory / "metrics" / f"{name}.jsonl", thin(rows))
        return load_run(self.directory)


def list_work(run):
    return {worker.name: (worker.steps, worker.samples) for worker in run.workers}


@pytest.mark.parametrize("trigger", ["total-count", "background"])
def test_a_slow_and_a_fast_worker_both_count(tmp_path, trigger):
    logs = Logs(tmp_path, trigger)
    for _ in range(3):
        logs.train(4, 12)
    run = logs.write()
    assert list_work(run) == {"w0": (12, 120), "w1": (36, 360)}
    assert [len(worker.spells) for worker in run.workers] == [1, 1]
    assert run.steps.step.tolist() == list(range(1, 37))
    assert run.steps.samples.tolist() == np.cumsum([10, 10, 20] * 12).tolist()
    assert run.steps.loss.tolist() == [1, 1, 3] * 12
    assert [row["at"] for row in run.rounds] == [160, 320, 480]
    assert compute_throughput(run, bins=1)[1] == pytest.approx(470 / 35)
    assert _measure_step_share(run) == pytest.approx(24 / 36)


def test_the_last_step_ends_when_the_slow_worker_has_finished(tmp_path):
    logs = Logs(tmp_path, "background")
    logs.train(4, 12)
    logs.rows["w0"][-1]["time"] += 5
    steps = logs.write().steps
    assert (steps.seconds[-2:].tolist(), steps.samples[-1]) == ([11, 17], 160)


def test_a_run_that_fails_in_its_first_epoch_has_repeated_nothing(tmp_path):
    logs = Logs(tmp_path, "total-count")
    for _ in range(3):
        logs.train(4, 12)
    logs.write()
    summary = build_summary(tmp_path, 1)
    keys = "steps", "samples_used", "samples_repeated", "samples_missed", "goodput"
    assert [summary[key] for key in keys] == [36, 480, 0, 0, 1]


def test_the_loss_of_fixed_rounds_is_the_mean_over_the_workers(tmp_path):
    logs = Logs(tmp_path, "fixed")
    logs.train(4, 4)
    run = logs.write()
    assert run.steps.loss.tolist() == [3] * 4
    assert run.steps.samples.tolist() == [20, 40, 60, 80]
    assert build_summary(tmp_path, 0)["loss"] == 3


def test_steps_after_the_checkpoint_that_a_restart_used_do_not_count(tmp_path):
    logs = Logs(tmp_path, "total-count")
    logs.train(4, 12)
    checkpoint = logs.step, logs.cursor
    logs.train(4, 12)
    logs.step, logs.cursor = checkpoint
    logs.start()
    logs.train(6, 6)
    run = logs.write()
    assert list_work(run) == {"w0": (10, 100), "w1": (18, 180)}
    assert (len(run.steps), run.steps.samples[-1]) == (18, 280)


@pytest.mark.parametrize("lost", ["updates", "rows"])
def test_the_samples_follow_the_sync_points_after_a_loss(tmp_path, lost):
    logs = Logs(tmp_path, "total-count")
    logs.train(4, 12)
    if lost == "updates":
        logs.cursor -= 4 * BATCH
    else:
        logs.rows["w0"].clear()
    logs.train(0, 12)
    samples = logs.write().steps.samples
    assert samples[-1] == logs.cursor
    assert (np.diff(samples) >= 0).all()


def test_merged_rows_keep_the_totals_and_an_even_throughput(tmp_path):
    logs = Logs(tmp_path, "background")
    logs.train(1000, 4096)
    run = logs.write(lambda rows: thin_steps(rows, 65_536))
    assert list_work(run) == {"w0": (1000, 10_000), "w1": (4096, 40_960)}
    assert run.counts == {"used": 50_960, "repeated": 0, "missed": 0}
    assert len(run.steps) == 4096
    assert compute_throughput(run, bins=8)[1] == pytest.approx(50_960 / 12, rel=0.05)


def test_all_groups_count_although_one_finishes_early(tmp_path):
    logs = Logs(tmp_path, "total-count", has_groups=True)
    logs.train(4, 12)
    logs.train(8, 0)
    run = logs.write()
    assert list_work(run) == {"w0": (12, 120), "w1": (12, 120)}
    assert run.steps.samples.tolist() == np.cumsum([40] * 4 + [10] * 8).tolist()
    assert (set(run.steps.workers), set(run.steps.global_batch)) == ({2}, {20})
    assert [row["at"] for row in run.rounds] == [160, 240]


def test_a_run_opens_while_its_groups_have_no_rows_yet():
    """The files of a running run are read more than once."""
    events = [{"kind": "worker_started", "worker": f"w{n}", "group": n} for n in range(2)]
    row = {"step": 1, "time": 1.0, "own_samples": BATCH, "samples": BATCH, "loss": 1.0}
    (combined,) = LocalSteps(list, [row], events, []).combine([row])
    assert (combined["step"], combined["workers"], combined["global_batch"]) == (1, 0, 0)


def show_progress(*rows, groups=None):
    members = [
        WorkerRecord(name=f"w{n}", index=n, host="", started_at=0.0, row=row | {"commits": 1})
        for n, row in enumerate(rows)
    ]
    for group, member in enumerate(members[: groups or 0]):
        member.group = group
    status = RunStatusTracker(groups).update(members, 0.0)
    return status.step, status.samples, status.total_samples


def test_the_progress_has_the_fastest_workers_step_and_all_workers_samples():
    common = {"samples": 160, "total_samples": 480, "lr": 0.1}
    slow = common | {"step": 16, "estimated_samples": 160 + 4 * 20}
    fast = common | {"step": 24, "estimated_samples": 160 + 12 * 20}
    assert show_progress(slow, fast) == (24, 320, 480)
    after_round = common | {"step": 24, "samples": 320}
    assert show_progress(after_round, fast) == (24, 320, 480)


def test_the_progress_adds_the_groups_parts():
    slow, fast = ({"step": n, "samples": 10 * n, "total_samples": 120} for n in (4, 12))
    assert show_progress(slow, fast, groups=2) == (12, 160, 240)
