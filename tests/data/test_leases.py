"""The supervisor's lease table hands out each position once and keeps exact counts."""

import json
import subprocess
import sys

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from shoal.data.leases import LeaseTable, SampleCounts, advance_checkpoint
from shoal.errors import UsageError

NAMES = ("w0", "w1", "w2")
EPOCHS = 3


class Model(RuleBasedStateMachine):
    """Compares the lease table with a per-position reference model."""

    @initialize(samples=st.integers(1, 40))
    def begin(self, samples):
        self.samples = samples
        self.leases = LeaseTable()
        # (epoch, position) -> name of the holder, "drawn", "used" or "discarded"; missing: free
        self.fate = {}
        self.held = {name: [] for name in NAMES}
        self.drawn = dict.fromkeys(NAMES, 0)
        self.settled = dict.fromkeys(NAMES, 0)
        self.used = self.discarded = 0

    @rule(name=st.sampled_from(NAMES), epoch=st.integers(0, EPOCHS - 1), count=st.integers(1, 15))
    def lease(self, name, epoch, count):
        returned = {p for e, p in self.fate if e == epoch and self.fate[e, p] == "returned"}
        got = self.leases.lease(name, epoch=epoch, samples=self.samples, count=count)
        positions = range(got.start, got.stop)
        assert len(positions) <= count and got.stop <= self.samples
        if returned:
            assert got.start == min(returned) and set(positions) <= returned
        for position in positions:
            assert self.fate.get((epoch, position), "returned") == "returned"  # nobody has it
            self.fate[epoch, position] = name
        self.held[name] += [(epoch, position) for position in positions]
        if not positions:
            assert all(
                self.fate.get((epoch, p), "returned") != "returned" for p in range(self.samples)
            )
        undrawn = [
            where for n in NAMES for where in self.held[n][self.drawn[n] :] if where[0] == epoch
        ]
        assert got.outstanding == len(undrawn)

    @rule(name=st.sampled_from(NAMES), share=st.floats(0, 1))
    def draw(self, name, share):
        undrawn = len(self.held[name]) - self.drawn[name]
        self.drawn[name] += round(share * undrawn)
        self.leases.record_drawn(name, self.drawn[name])
        self.leases.record_drawn(name, self.settled[name])  # an older word changes nothing

    @rule(name=st.sampled_from(NAMES), share=st.floats(0, 1))
    def settle(self, name, share):
        now = self.settled[name] + round(share * (self.drawn[name] - self.settled[name]))
        self.leases.commit(name, now)
        self.leases.commit(name, self.settled[name])
        for where in self.held[name][self.settled[name] : now]:
            self.fate[where] = "used"
        self.used += now - self.settled[name]
        self.settled[name] = now

    @rule(name=st.sampled_from(NAMES))
    def end(self, name):
        self.leases.release(name)
        for where in self.held[name][self.settled[name] : self.drawn[name]]:
            self.fate[where] = "discarded"
        for where in self.held[name][self.drawn[name] :]:
            self.fate[where] = "returned"
        self.discarded += self.drawn[name] - self.settled[name]
        self.held[name], self.drawn[name], self.settled[name] = [], 0, 0

    @precondition(lambda self: any(self.held.values()))
    @rule(adopt=st.booleans())
    def a_checkpoint_keeps_what_is_used_and_frees_the_rest(self, adopt):
        restored = LeaseTable()
        assert restored.restore(json.loads(json.dumps(self.leases.state_dict())))
        account = restored.counts()
        assert (account.used, account.discarded) == (self.used, self.discarded)
        assert account.pending == 0
        held = sum(len(self.held[name]) - self.settled[name] for name in NAMES)
        assert account.returned == self.leases.counts().returned + held
        assert not restored.restore(self.leases.state_dict())  # the second is not heard
        if adopt:
            self.leases = restored
            for name in NAMES:
                for where in self.held[name][self.settled[name] :]:
                    self.fate[where] = "returned"
                self.held[name], self.drawn[name], self.settled[name] = [], 0, 0

    @invariant()
    def the_account_is_right(self):
        account = self.leases.counts()
        pending = sum(self.drawn[name] - self.settled[name] for name in NAMES)
        assert account == SampleCounts(
            drawn=self.used + self.discarded + pending,
            used=self.used,
            discarded=self.discarded,
            pending=pending,
            returned=sum(fate == "returned" for fate in self.fate.values()),
        )


TestModel = Model.TestCase
TestModel.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


def test_retried_request_gets_the_same_grant():
    leases = LeaseTable()
    first = leases.lease("w0", epoch=0, samples=10, count=4, request=1)
    assert leases.lease("w0", epoch=0, samples=10, count=4, request=1) == first
    assert leases.lease("w0", epoch=0, samples=10, count=4, request=2).start == 4
    assert leases.lease("w1", epoch=0, samples=10, count=4, request=1).start == 8


def test_again_policy_reissues_pending_samples():
    leases = LeaseTable()
    leases.lease("w0", epoch=0, samples=20, count=8, again=True)
    leases.commit("w0", 3)
    leases.record_drawn("w0", 6)
    leases.release("w0")
    assert leases.counts() == SampleCounts(drawn=3, used=3, discarded=0, pending=0, returned=5)
    again = leases.lease("w1", epoch=0, samples=20, count=20)
    assert (again.start, again.stop) == (3, 8)


@pytest.mark.parametrize("is_marked", [True, False])
def test_finished_epoch_stays_finished_despite_a_stale_lease_checkpoint(is_marked):
    leases = LeaseTable()
    leases.lease("w0", epoch=0, samples=10, count=10)
    leases.commit("w0", 7)
    mark = leases.state_dict() if is_marked else {}
    again = LeaseTable()
    assert again.restore(advance_checkpoint(mark, epoch=1, samples=10))
    assert again.counts().used == 10
    again.lease("w1", epoch=1, samples=10, count=10)
    again.commit("w1", 10)
    assert again.counts().used == 20


def test_leases_stop_at_the_end_of_the_epoch():
    leases = LeaseTable()
    leases.lease("w0", epoch=0, samples=10, count=8)
    last = leases.lease("w1", epoch=0, samples=10, count=8)
    assert (last.start, last.stop) == (8, 10)
    none = leases.lease("w1", epoch=0, samples=10, count=8)
    assert none.start == none.stop
    assert none.outstanding == 10  # so it may be worth asking again
    assert leases.lease("w1", epoch=1, samples=10, count=8).stop == 8


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"count": 0}, "got 0, 10 and 0"),
        ({"epoch": -1}, "epoch >= 0"),
        ({"samples": 11}, "11 samples, but epoch 0 has 10"),
    ],
)
def test_invalid_lease_requests_are_rejected(fields, message):
    leases = LeaseTable()
    leases.lease("w0", epoch=0, samples=10, count=1)
    with pytest.raises(UsageError, match=message):
        leases.lease("w0", **{"epoch": 0, "samples": 10, "count": 1, **fields})


def test_drawing_beyond_the_lease_is_rejected():
    leases = LeaseTable()
    leases.lease("w0", epoch=0, samples=10, count=4)
    with pytest.raises(UsageError, match="draw 5 samples: w0 has leased 4 positions"):
        leases.commit("w0", 5)


@pytest.mark.parametrize(
    "document",
    [
        {},
        {"epochs": 5, "used": 0, "discarded": 0},
        {"epochs": [[0, 10, 4]], "used": 0, "discarded": 0},
        {"epochs": [[0, 10, 11, []]], "used": 0, "discarded": 0},
        {"epochs": [[0, 10, 4, [[2, 6]]]], "used": 0, "discarded": 0},
        {"epochs": [[0, 10, 4, [[2, 3], [1, 2]]]], "used": 0, "discarded": 0},
        {"epochs": [[0, 10, 4, []]], "used": -1, "discarded": 0},
    ],
)
def test_damaged_checkpoint_is_rejected_without_changes(document):
    leases = LeaseTable()
    with pytest.raises(UsageError, match="lease checkpoint is damaged"):
        leases.restore(document)
    assert leases.is_fresh


def test_importing_leases_loads_no_torch_and_keeps_public_functions():
    script = """
import sys, shoal.data.leases
assert not {"torch", "numpy"} & set(sys.modules)
import shoal.data.order, shoal.data.shares
from shoal.data import order, shares
assert callable(order) and callable(shares)
"""
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 0
