"""Exclusive claims, leases and takeovers."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from shoal.study.execution.claims import ClaimLost, ClaimStore


def test_only_one_concurrent_claim_succeeds(tmp_path: Path) -> None:
    claims = [ClaimStore(tmp_path, runner=f"r{i}") for i in range(8)]
    start = threading.Barrier(8)
    got: list[object] = []

    def take(i: int) -> None:
        start.wait()
        got.append(claims[i].take("sgd-b8-r0"))

    threads = [threading.Thread(target=take, args=(i,)) for i in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(claim is not None for claim in got) == 1


def test_names_with_a_common_prefix_are_independent(tmp_path: Path) -> None:
    claims = ClaimStore(tmp_path, runner="r")
    assert claims.take("sgd-b1-r1") is not None
    assert claims.take("sgd-b1-r10") is not None
    assert claims.holder("sgd-b1-r100").number == -1


def test_released_claim_gets_the_next_number(tmp_path: Path) -> None:
    claims = ClaimStore(tmp_path, runner="r")
    first = claims.take("a")
    assert first is not None and first.number == 0
    assert claims.take("a") is None
    first.release()
    first.release()
    second = claims.take("a")
    assert second is not None and second.number == 1


@pytest.mark.slow
@pytest.mark.release_check
def test_work_of_a_killed_process_is_free_at_once(tmp_path: Path) -> None:
    code = (
        "import os, signal, sys; from pathlib import Path; "
        "from shoal.study.execution.claims import ClaimStore\n"
        "assert ClaimStore(Path(sys.argv[1]), runner='killed').take('a')\n"
        "os.kill(os.getpid(), signal.SIGKILL)"
    )
    done = subprocess.run([sys.executable, "-c", code, str(tmp_path)], check=False)
    assert done.returncode == -9
    claims = ClaimStore(tmp_path, runner="next")
    assert not claims.holder("a").alive
    claim = claims.take("a")
    assert claim is not None and claim.number == 1


@pytest.mark.slow
@pytest.mark.release_check
def test_a_killed_owner_that_is_not_reaped_counts_as_dead(tmp_path: Path) -> None:
    code = (
        "import sys; from pathlib import Path; "
        "from shoal.study.execution.claims import ClaimStore\n"
        "assert ClaimStore(Path(sys.argv[1]), runner='killed').take('a')\n"
        "print('taken', flush=True); sys.stdin.read()"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None and process.stdin is not None
    assert process.stdout.readline() == "taken\n"
    claims = ClaimStore(tmp_path, runner="next")
    assert claims.take("a") is None
    process.kill()
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    assert claims.take("a") is not None
    process.wait()
    process.stdin.close()
    process.stdout.close()


@pytest.mark.parametrize("content", ["", '{"runner": "x", "ho', None])
def test_a_foreign_or_unfinished_claim_ends_with_its_lease(
    tmp_path: Path, content: str | None
) -> None:
    if content is None:
        content = json.dumps(
            {"runner": "x", "host": "elsewhere", "boot": "b", "pid": 1, "born": "2"}
        )
    (tmp_path / "a.0").write_text(content)
    claims = ClaimStore(tmp_path, runner="r", lease_seconds=100)
    assert claims.take("a") is None
    os.utime(tmp_path / "a.0", (0, 0))
    assert claims.take("a") is not None


def test_an_owner_in_another_container_is_judged_by_its_lease(tmp_path: Path) -> None:
    claims = ClaimStore(tmp_path, runner="r", lease_seconds=100)
    claim = claims.take("a")
    assert claim is not None
    path = tmp_path / "a.0"
    # Same host name, different PID namespace.
    there = json.loads(path.read_text()) | {"processes": "pid:[1]", "pid": 1, "born": "2"}
    path.write_text(json.dumps(there))
    assert claims.holder("a").alive
    assert claims.take("a") is None
    claim.release()


@pytest.mark.parametrize("others", [["a.1"], ["a.1.released"], ["a.1.released", "a.2"]])
def test_replaced_owner_raises_claim_lost(tmp_path: Path, others: list[str]) -> None:
    claims = ClaimStore(tmp_path, runner="r")
    claim = claims.take("a")
    assert claim is not None
    claim.check()
    for other in others:
        (tmp_path / other).write_text("{}")
    with pytest.raises(ClaimLost, match="taken over"):
        claim.check()
    claim.release()
    assert (tmp_path / "a.0").exists()


def test_lease_is_renewed(tmp_path: Path) -> None:
    claims = ClaimStore(tmp_path, runner="r", lease_seconds=0.2)
    claim = claims.take("a")
    assert claim is not None
    path = tmp_path / "a.0"
    os.utime(path, (0, 0))
    waited = threading.Event()
    for _ in range(200):
        if path.stat().st_mtime > 0:
            break
        waited.wait(0.05)
    assert path.stat().st_mtime > 0
    claim.release()


@pytest.mark.parametrize("skew_seconds", [-86_400, 86_400])
def test_lease_ignores_the_local_clock(tmp_path, monkeypatch, skew_seconds):
    path = tmp_path / "a.0"
    path.write_text(json.dumps({"host": "elsewhere"}))
    now = path.stat().st_mtime
    monkeypatch.setattr("time.time", lambda: now + skew_seconds)
    claims = ClaimStore(tmp_path, runner="r", lease_seconds=3600)
    assert claims.holder("a").alive
    os.utime(path, (now - 7200, now - 7200))
    assert not claims.holder("a").alive
