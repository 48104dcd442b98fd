"""E13r and E14r on a real fleet and on synthetic worker outputs."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch

from shoal.papers.reproduce.leader import process_worker, processes
from shoal.papers.reproduce.leader.processes import ProcessRunResult
from shoal.papers.reproduce.paper import ClaimVerdict, load_paper
from shoal.sync import Independent
from tests.reproduce.support import create_context

STEPS = 20
CLAIMS = load_paper("leader").claims
LEADER_KILLED = "leader killed"
FOLLOWER_KILLED = "follower killed"
LATE_JOIN = "late join"


@pytest.fixture(scope="module")
def replayed() -> tuple[dict[str, list[list[int]]], torch.Tensor]:
    """Samples of three workers' steps, and the weights that the leader rule gives on them."""
    draw = torch.Generator().manual_seed(0)
    trained = {
        f"w{rank}": torch.randint(0, 1024, (STEPS, 4), generator=draw).tolist() for rank in range(3)
    }
    outputs = {name: {"trained": steps} for name, steps in trained.items()}
    return trained, processes.replay(outputs, process_worker.leader())


def ran(outputs: Mapping[str, Mapping[str, Any]], **changes: Any) -> ProcessRunResult:
    rounds = tuple(
        {"kind": "round", "step": step, "scores": [1.0, 2.0, 2.0], "leader": "w0"}
        for step in (5, 10, 15, 20)
    )
    whole = ProcessRunResult(
        exit_code=0, seconds=9.0, rounds=rounds, outputs=outputs, stderr="the end"
    )
    return whole._replace(**changes)


def test_e13r_compares_weights_with_one_process(
    replayed: tuple[dict[str, list[list[int]]], torch.Tensor],
) -> None:
    trained, x = replayed
    outputs = {n: {"trained": trained[n], "weights": x[k]} for k, n in enumerate(sorted(trained))}
    assert CLAIMS["E13r"].judge(ran(outputs)).verdict is ClaimVerdict.SHOWN
    off = outputs | {"w1": {"trained": trained["w1"], "weights": x[1] * 1.0001}}
    assert CLAIMS["E13r"].judge(ran(off)).verdict is ClaimVerdict.NOT_SHOWN
    # Independent workers end with other weights, so the check depends on the rounds.
    alone = processes.replay(outputs, Independent())
    apart = {n: {"trained": trained[n], "weights": alone[k]} for k, n in enumerate(sorted(trained))}
    assert CLAIMS["E13r"].judge(ran(apart)).verdict is ClaimVerdict.NOT_SHOWN


def test_e13r_fails_after_an_abnormal_exit(
    replayed: tuple[dict[str, list[list[int]]], torch.Tensor],
) -> None:
    trained, x = replayed
    outputs = {n: {"trained": trained[n], "weights": x[k]} for k, n in enumerate(sorted(trained))}
    for broken in (
        ran(outputs, exit_code=None, stderr="slow"),
        ran(outputs, exit_code=1),
        ran({name: outputs[name] for name in ("w0", "w1")}),
    ):
        claim = CLAIMS["E13r"].judge(broken)
        assert claim.verdict is ClaimVerdict.NOT_SHOWN
        assert "ended with" in str(claim.value)


def rounds(*workers: int, leader: str = "w0") -> tuple[dict[str, Any], ...]:
    return tuple(
        {"step": 5 * (k + 1), "scores": [1.0] * count, "leader": leader}
        for k, count in enumerate(workers)
    )


def survivors() -> dict[str, ProcessRunResult]:
    def left(*names: str) -> dict[str, dict[str, Any]]:
        return {name: {"trained": [], "weights": torch.zeros(1)} for name in names}

    return {
        LEADER_KILLED: ran(left("w1", "w2"), rounds=rounds(3, 3, 2)),
        FOLLOWER_KILLED: ran(left("w0", "w1"), rounds=rounds(3, 3, 2)),
        LATE_JOIN: ran(left("w0", "w1", "w2", "w3"), rounds=rounds(3, 3, 4)),
    }


def test_e14r_holds_when_all_faults_occur_and_runs_finish() -> None:
    assert CLAIMS["E14r"].judge(survivors()).verdict is ClaimVerdict.SHOWN


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        (LEADER_KILLED, {"exit_code": None}),
        (LEADER_KILLED, {"exit_code": 1}),
        (LEADER_KILLED, {"rounds": rounds(3, 3, 2, leader="w1")}),
        (FOLLOWER_KILLED, {"rounds": rounds(3, 3, 3)}),
        (LATE_JOIN, {"rounds": rounds(3, 3, 3)}),
        (
            FOLLOWER_KILLED,
            {"rounds": (*rounds(3), {"step": 20, "scores": [1.0] * 2, "leader": "w0"})},
        ),
    ],
)
def test_e14r_fails_when_a_condition_is_violated(name: str, changes: dict[str, Any]) -> None:
    found = survivors()
    found[name] = found[name]._replace(**changes)
    assert CLAIMS["E14r"].judge(found).verdict is ClaimVerdict.NOT_SHOWN


def test_lost_rounds_are_counted_from_gaps() -> None:
    steps = (5, 10, 20, 25, 40)
    held = tuple({"step": step, "scores": [1.0], "leader": "w0"} for step in steps)
    assert ran({}, rounds=held).lost == 1 + 2
    assert ran({}, rounds=()).lost == 0


def test_claims_are_not_run_when_workers_cannot_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    refused = ran({}, exit_code=2, stderr="a line\nsync = Leader; it cannot be had")
    monkeypatch.setattr(processes, "start", lambda *arguments: refused)
    context = create_context("leader", "E13r, E14r")
    processes.run_processes(context)
    part = context.result
    assert [claim.verdict for claim in part.claims] == [ClaimVerdict.NOT_RUN] * 2
    assert "it cannot be had" in part.reasons["E13r"] == part.reasons["E14r"]


def test_fleet_is_killed_on_timeout(tmp_path: Path) -> None:
    found = processes.start(
        {"steps": 10**6, "arguments": ["--pace", "0.01"]}, tmp_path, timeout=1.0
    )
    assert found.exit_code is None and found.outputs == {}


@pytest.mark.processes
@pytest.mark.release_check
def test_three_real_workers_train_the_weights_of_one_process(tmp_path: Path) -> None:
    found = processes.start({"steps": STEPS}, tmp_path / "run", timeout=100)
    assert found.exit_code == 0, found.stderr
    claim = CLAIMS["E13r"].judge(found)
    assert claim.verdict is ClaimVerdict.SHOWN, claim.value
    assert len(found.rounds) == STEPS // process_worker.SYNC_EVERY
