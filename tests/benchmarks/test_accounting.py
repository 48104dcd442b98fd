"""How the benchmarks count samples."""

import itertools

import pytest
import torch

from benchmarks.goodput.commits import Commit, read_commits, record_commit, summarize
from benchmarks.models import sharded_batches


def test_goodput_excludes_samples_that_a_restart_rolls_back():
    before = [Commit(t, pid, 100 * t) for t in range(11) for pid in (1, 2)]
    # Killed at 10 s, the job resumes at 15 s from its checkpoint of 7 s.
    after = [Commit(t, pid, 700 + 100 * (t - 15)) for t in range(16, 50) for pid in (3, 4)]
    assert summarize(before + after, [10, 40], 8) == pytest.approx(
        {"goodput": 22 / 30, "rate": 2200 / 30, "failure_free_rate": 100}
        | {"stall_seconds": 6, "replace_seconds": 6}
    )


def test_a_machine_that_slows_down_does_not_lower_goodput():
    commits = [Commit(t, 1 + (t > 15) + (t > 45), 400 * t - t * t) for t in range(76)]
    assert summarize(commits, [15, 45, 75], 2)["goodput"] == pytest.approx(1, abs=0.01)


def test_a_commit_that_is_still_being_written_is_ignored(tmp_path):
    record_commit(tmp_path, 512)
    with (tmp_path / "commits.jsonl").open("a") as file:
        file.write("[1.5, 7")
    assert [commit.samples for commit in read_commits(tmp_path)] == [512]


def test_baseline_ranks_share_no_sample_within_an_epoch():
    samples = (torch.arange(26), torch.arange(26))
    ranks = [sharded_batches(samples, 4, rank, 2) for rank in range(2)]
    for _ in range(2):
        epoch = [x for batches in ranks for x, _ in itertools.islice(batches, 3)]
        assert len(torch.cat(epoch).unique()) == 24
