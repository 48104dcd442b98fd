"""One real ``ElasticWorld``, whose supervisor, peers, connections and clock are scripted."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

from shoal.distributed.base import Position
from shoal.distributed.control.base import SupervisorState
from shoal.distributed.elastic import operations, peers, quorum_search, rendezvous, timeouts, world

NEW = Position(-1, "")
NOW = Position(5, "0000000a")
LATER = Position(6, "0000000b")
TIMING = timeouts.ElasticTimeouts(patience_seconds=10, missing_peer_seconds=2.5)


class FakeGroup:
    """Each sum calls the next of ``sums`` with its tensor. None stands for a lost peer."""

    connect_nccl = None

    def __init__(self, sums, members, token):
        self.sums = sums
        self.names = [member.name for member in members]
        self.token = token
        self.is_closed = False

    def all_reduce(self, tensor, seconds):
        def wait():
            if (add := self.sums.pop(0)) is None:
                raise RuntimeError("Connection reset by peer")
            add(tensor)

        return wait

    def broken(self):
        return self.is_closed

    def close(self):
        self.is_closed = True

    abort = close


class FakePeers:
    """The surroundings of worker w0. Every request for a quorum takes one second.

    Attributes:
        quorums: The next answers: None, or for each peer how its request differs from w0's.
        requests: w0's requests so far, with the options of each in ``calls``.
        statuses: What the state servers of the live workers reply.
    """

    def __init__(self, monkeypatch, *, position=NOW, min_workers=1, replica_size=1, shard=0):
        self.now = 0.0
        self.position = position
        self.is_trained = self.is_asked_to_leave = False
        self.joins = 0
        self.quorums, self.requests, self.calls, self.sums = [], [], [], []
        self.events, self.reports, self.statuses = [], [], {}
        self.link = SimpleNamespace(
            name="w0",
            advertise="host",
            token="secret",
            state=SupervisorState(shard=shard, replica_size=replica_size, min_workers=min_workers),
            start_rank=None,
            needs_rank_zero=False,
            ready=Mock(),
            announce=Mock(),
            event=self.events.append,
            report=self.reports.append,
            joins=lambda: self.joins,
            trained=lambda: self.is_trained,
            leave_requested=lambda: self.is_asked_to_leave,
        )
        self.server = Mock(port=0, set_status=lambda status: self.statuses.update(w0=status))
        self.coordinator = Mock(request_quorum=self._answer, has_lost_reply=False, reachable=True)
        self.holder = Mock(position=lambda: self.position, snapshot_for=Mock())
        replacements = {
            "StateServer": lambda *_: self.server,
            "QuorumClient": lambda *_: self.coordinator,
            "PeerRankStore": Mock(),
            "GroupResources": lambda *_: Mock(uses_nccl=False, device=SimpleNamespace(type="cpu")),
            "versions": lambda: {"torch": "2"},
            "form_group": self._form_group,
            "fetch_state": lambda address, *_, **__: f"state of {address}",
            "sleep": lambda seconds: None,
        }
        for name, replacement in replacements.items():
            monkeypatch.setattr(rendezvous, name, replacement)
        monkeypatch.setattr(quorum_search, "sleep", lambda seconds: None)
        for module in quorum_search, rendezvous, timeouts:
            monkeypatch.setattr(module, "monotonic", lambda: self.now)
        monkeypatch.setattr(peers, "fetch_status", self._fetch_status)
        monkeypatch.setattr(operations, "PeerMonitor", Mock())
        monkeypatch.setattr(operations, "fetch_first_reduction", lambda *_: None)
        self.world = world.ElasticWorld(self.link, timing=TIMING, min_workers=min_workers)
        self.world.attach(self.holder)
        self.rendezvous = self.world._rendezvous

    def start(self, workers):
        """Open the first exchange among that many workers, and forget its request."""
        self.quorums.append({f"w{number}": {} for number in range(1, workers)})
        self.world.start_step()
        self.requests.clear()
        self.calls.clear()
        return self

    def _form_group(self, *, members, token, **_):
        return FakeGroup(self.sums, members, token) if len(members) > 1 else None

    def _fetch_status(self, address, secret, seconds, **_):
        assert secret == self.link.token and seconds > 0
        return self.statuses.get("w" + address.partition(":")[2])

    def _answer(self, request, members, deadline, interrupt, *, announce):
        self.now += 1
        self.requests.append(request)
        status = self.statuses["w0"]
        self.calls.append(SimpleNamespace(members=members, announce=announce, status=status))
        assert isinstance(deadline, timeouts.WaitDeadline)
        interrupt(0.0 if self.is_asked_to_leave else 1.0)
        if (others := self.quorums.pop(0)) is None:
            return None
        quorum = {"w0": request}
        for name, changes in others.items():
            number = int(name[1:])
            shard = (request.shard + number) % request.replica_size
            own = {"nonce": name, "state": f"host:{number}", "shard": shard, "is_in_doubt": False}
            quorum[name] = replace(request, name=name, **own | changes)
        return quorum
