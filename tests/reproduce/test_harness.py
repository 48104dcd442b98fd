"""A paper defined as a plain list of experiments."""

import json
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch

from shoal.cli.reproduce import reproduce
from shoal.errors import ResumableStop, UsageError
from shoal.papers.reproduce.jobs import TrainingJob
from shoal.papers.reproduce.paper import Claim, Experiment, Paper, load_paper, resolve
from tests.reproduce.support import run

NAMES = [command.name for command in reproduce.registered_commands]


def add_jobs(context) -> None:
    name = context.experiment.name
    jobs = [TrainingJob(name=str(n), run=partial(dict, n=n)) for n in range(3)]
    with context.resumable_jobs(name, {}, len(jobs)) as pool:
        context.judge({"value": sum(values["n"] for values in pool.run(jobs))})
    if len(pool.finished) < len(jobs):
        context.unfinished = f"{name} finished {len(pool.finished)} jobs."


@pytest.fixture(autouse=True)
def plain_functions(monkeypatch):
    monkeypatch.setattr("shoal.papers.reproduce.harness.resolve", lambda function: function)


def resumable(name: str) -> Experiment:
    return Experiment(name=name, run=add_jobs, claims=[name], when="long")


def run_all(directory: Path, *experiments: Experiment, **flags):
    claims = {
        id: Claim(id=id, claim="", criterion="", bounds={"value": {"equals": 3}}) for id in "ABC"
    }
    paper = Paper(name="test", title="Test", dataset="", experiments=experiments, claims=claims)
    return run(paper, directory, **flags)


@pytest.mark.parametrize("name", NAMES)
def test_a_paper_names_existing_functions_and_claims(name) -> None:
    paper = load_paper(name)
    names = [claim.measure for claim in paper.claims.values()]
    names += [n for e in paper.experiments for n in (e.run, e.check, e.settings.get("train"))]
    assert all(callable(resolve(function)) for function in names if function)
    listed = [id for experiment in paper.experiments for id in experiment.claims]
    assert sorted(listed) == sorted(id for id in paper.claims if not id.startswith("Q"))
    assert all(claim.claim and claim.criterion and claim.bounds for claim in paper.claims.values())


def test_no_two_reproductions_share_an_id() -> None:
    counts = Counter(id for name in NAMES for id in load_paper(name).claims)
    assert [id for id, count in counts.items() if count > 1] == []


def test_claims_of_skipped_experiments_are_not_run_all(tmp_path: Path) -> None:
    result = run_all(tmp_path, replace(resumable("A"), when="full"), resumable("B"), is_quick=True)
    assert [claim.verdict for claim in result.claims] == ["not run"] * 2
    assert "--quick" in result.not_run["A"] and "--long" in result.not_run["B"]


def test_long_experiments_share_the_limit_and_resume(tmp_path: Path) -> None:
    experiments = [resumable(name) for name in "ABC"]
    with pytest.raises(ResumableStop, match="B finished 2 jobs"):
        run_all(tmp_path, *experiments, is_long=True, long_limit=5)
    assert set(json.loads((tmp_path / "result.json").read_text())["not_run"]) == {"B", "C"}
    result = run_all(tmp_path, *experiments, is_long=True, long_limit=4)
    assert [claim.verdict for claim in result.claims] == ["shown"] * 3


def test_missing_data_fails_before_any_experiment_runs(tmp_path: Path) -> None:
    def check(context) -> None:
        raise UsageError("no data")

    with pytest.raises(UsageError, match="no data"):
        run_all(tmp_path, resumable("A"), replace(resumable("B"), check=check), is_long=True)
    assert not list(tmp_path.iterdir())


def test_thread_count_is_one_and_then_restored(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    request.addfinalizer(partial(torch.set_num_threads, torch.get_num_threads()))
    torch.set_num_threads(2)
    probe = Experiment(name="probe", run=lambda c: c.raw.update(n=torch.get_num_threads()))
    assert run_all(tmp_path, probe).raw == {"n": 1}
    assert torch.get_num_threads() == 2


def test_only_selects_experiments(tmp_path: Path) -> None:
    both = resumable("A"), resumable("B")
    result = run_all(tmp_path, *both, is_long=True, only=("B",))
    assert [claim.verdict for claim in result.claims] == ["not run", "shown"]
    assert result.environment["command"] == "shoal reproduce test --long --only B"
    with pytest.raises(UsageError, match="Expected one of: A, B"):
        run_all(tmp_path, *both, only=("C",))
    with pytest.raises(UsageError, match="--long was not given"):
        run_all(tmp_path, *both, only=("B",))
