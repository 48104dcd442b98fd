"""Liveness checks with many peers."""

from __future__ import annotations

import queue
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from shoal.distributed.elastic import peers
from shoal.distributed.elastic.peers import (
    PeerInfo,
    PeerMonitor,
    RendezvousError,
    RendezvousMonitor,
    first_alive,
)
from shoal.distributed.elastic.timeouts import ElasticTimeouts

MANY = 40


def member(number: int) -> PeerInfo:
    return PeerInfo(name=f"w{number}", nonce=str(number), state=str(number))


@pytest.fixture
def replies(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, dict[str, str] | None]]:
    """What each member answers, by its address."""
    reachable: dict[str, dict[str, str] | None] = {str(n): {"nonce": str(n)} for n in range(MANY)}
    monkeypatch.setattr(
        peers, "fetch_status", lambda at, secret, seconds, if_busy=None: reachable[at]
    )
    yield reachable


def test_silent_peers_are_polled_in_parallel(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    all_are_asked = threading.Barrier(MANY)

    def silent(address: str, secret: str, seconds: float) -> dict[str, str] | None:
        all_are_asked.wait(30)
        return {"nonce": "new"} if address in ("7", "9") else None

    monkeypatch.setattr(peers, "fetch_status", silent)
    assert first_alive([member(n) for n in range(MANY)], "secret", 0.3) == "w7"


def test_departed_peer_is_not_alive(replies: dict[str, dict[str, str] | None]) -> None:
    replies["0"], replies["1"] = None, {"left": "yes"}
    assert first_alive([member(0), member(1)], "secret", 0.3) == ""
    assert first_alive([], "secret", 0.3) == ""


def test_monitor_polls_every_member(
    replies: dict[str, dict[str, str] | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers, "_POLL_SECONDS", 0.0)
    all_members = [member(n) for n in range(MANY)]
    for gone, why in ((31, "is gone"), (3, "is asking for another quorum")):
        look = RendezvousMonitor(all_members, "secret", lambda: False)
        replies[str(gone)] = None if why == "is gone" else {"nonce": "new"}
        with pytest.raises(RendezvousError, match=f"w{gone} {why}"):
            for _ in range(MANY):
                look.check()
        replies[str(gone)] = {"nonce": str(gone)}


def test_exchange_monitor_asks_one_peer_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, silent = [], queue.Queue()
    monkeypatch.setattr(
        peers, "fetch_status", lambda at, *_: asked.append(at) or {"2": None}.get(at, {})
    )
    monitor = PeerMonitor("secret", ElasticTimeouts(silent_peer_seconds=0.05), silent.put)
    monitor.exchange_begins([member(n) for n in range(MANY)])
    assert silent.get(timeout=30) == "w2"
    monitor.close()
    assert asked[:2] == ["0", "1"] and set(asked[2:]) == {"2"}


@pytest.mark.slow
@pytest.mark.release_check
def test_peers_can_be_asked_at_interpreter_exit() -> None:
    script = (
        "import atexit, concurrent.futures.thread; from shoal.distributed.elastic.peers import ask_all;"
        "atexit.register(lambda: print(ask_all(abs, [-1, -2])))"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=100
    )
    assert done.stdout == "[1, 2]\n", done.stderr
