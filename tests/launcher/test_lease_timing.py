"""When a lease is valid and when it is free, on a clock that only the test moves."""

import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest

from shoal.errors import UsageError
from shoal.launcher.storage import lease as module
from shoal.launcher.storage.lease import (
    LATE_RENEWAL_SECONDS,
    RUNNING_FRACTION,
    HeldLease,
    LeaseLost,
    LeaseObserver,
    LeaseRecord,
    Repeater,
    StoredLease,
)

SECONDS = 10.0


class SlowStore:
    """Serves a request at once, and replies after ``delay_seconds``. It also keeps the time."""

    poll_seconds = 0.0
    renew_seconds = 0.25

    def __init__(self):
        self.now = 0.0
        self.delay_seconds = 0.0
        self.errors = []  # for the next requests
        self.revoked = set()
        self.stored = StoredLease()

    def clock(self):
        return self.now

    def read(self):
        self.now += self.delay_seconds
        if self.errors:
            raise self.errors.pop()
        return self.stored

    def acquire(self, record, previous):
        self.renew(record)

    def renew(self, record):
        self.read()
        self.stored = StoredLease(record, version=record)  # as an ETag follows the content

    def is_revoked(self, launch):
        return launch in self.revoked


@pytest.fixture
def store():
    return SlowStore()


@pytest.fixture
def hold(store, monkeypatch):
    """Return a function that takes the lease. The test renews it, in place of its thread."""

    def take(**options):
        thread = SimpleNamespace(close=lambda: None)

        def start(action, interval):
            thread.renew, thread.interval = action, interval
            return thread

        monkeypatch.setattr(module, "Repeater", start)
        record = LeaseRecord(seconds=SECONDS)
        return HeldLease(store, record, store.stored, clock=store.clock, **options), thread

    return take


@pytest.mark.parametrize("renewals", [0, 2])
def test_validity_ends_before_an_observer_finds_the_lease_free(store, hold, renewals):
    lease, thread = hold()
    observer = LeaseObserver(store, store.clock)
    observer.poll()
    for _ in range(renewals):
        store.now += thread.interval()
        thread.renew()
        assert observer.poll().is_renewed
    store.now += SECONDS / 2
    assert lease.count_valid_seconds() > 0
    store.now = lease.valid_until
    assert lease.count_valid_seconds() == 0 and observer.poll().free_since is None
    store.now += SECONDS / 2
    assert observer.poll().free_since == store.now


def test_validity_counts_from_the_start_of_a_slow_write(store, hold):
    """An observer may have seen the write long before its reply arrived."""
    store.delay_seconds = 4.0
    lease, thread = hold()
    assert store.now < lease.valid_until < SECONDS
    started = store.now = 8.0
    thread.renew()
    assert store.now < lease.valid_until < started + SECONDS


def test_the_workers_of_a_frozen_launcher_stop_while_its_lease_is_valid(store, hold):
    lease, thread = hold()
    store.now += thread.interval()  # It freezes just before a renewal.
    assert 0 < RUNNING_FRACTION * SECONDS <= lease.count_valid_seconds()


def test_a_failed_renewal_extends_nothing(store, hold):
    lease, thread = hold()
    valid_until = lease.valid_until
    store.now += 2
    store.errors = [LeaseLost(), OSError("unreachable")]
    with pytest.raises(OSError, match="unreachable"):
        thread.renew()
    lease.check()
    thread.renew()
    with pytest.raises(LeaseLost, match=r"^Another machine has taken over"):
        lease.check()
    assert lease.valid_until == valid_until


def test_a_revoked_lease_is_lost_before_its_next_renewal(store, hold):
    lease, _ = hold()
    store.revoked.add(lease.record.launch)
    assert lease.count_valid_seconds() == 0
    with pytest.raises(LeaseLost):
        lease.check()


def test_a_successor_is_valid_at_once_unless_it_is_early(store, hold):
    hold()
    assert hold()[0].count_valid_seconds() > 0
    early, thread = hold(is_early=True)
    store.now = SECONDS - 0.1
    thread.renew()
    assert early.count_valid_seconds() == 0
    store.now = SECONDS
    assert early.count_valid_seconds() > 0
    early.release(75, hands_over=True)
    assert store.stored.record.is_handed_over


@pytest.mark.parametrize("hands_over", [True, False])
def test_a_lease_released_before_it_is_valid_never_becomes_so(store, hold, hands_over):
    hold()
    early, thread = hold(is_early=True)
    store.now = SECONDS - 1
    thread.renew()
    early.release(1, hands_over=hands_over)
    store.now = SECONDS
    assert early.count_valid_seconds() <= 0
    assert store.stored.record.exit_code == (None if hands_over else 1)


@pytest.mark.parametrize(("failures", "exit_code"), [(0, 7), (2, 7), (3, None)])
def test_a_release_is_tried_for_three_seconds(store, hold, failures, exit_code):
    lease, _ = hold()
    store.delay_seconds = 1.0
    store.errors = [OSError()] * failures
    lease.release(7, hands_over=False)
    assert store.stored.record.exit_code == exit_code
    assert lease.count_valid_seconds() <= 0


def test_renewals_are_frequent_while_an_agent_could_take_over(store, hold):
    assert hold()[1].interval() == SECONDS / 5
    assert hold(has_standby=lambda: True)[1].interval() == store.renew_seconds


def test_a_pause_of_the_observer_expires_nothing(store, hold):
    hold()
    observer = LeaseObserver(store, store.clock)
    store.delay_seconds = 2 * SECONDS
    assert observer.poll().free_since is None
    assert observer.poll().free_since is None


def test_each_launch_is_free_since_it_was_first_found_so(store, hold):
    hold()[0].release(0, hands_over=False)
    observer = LeaseObserver(store, store.clock)
    assert observer.view.error, "nothing is known before the first poll"
    observer.poll()
    store.now = 5.0
    view = observer.poll()
    assert (view.free_since, view.is_renewed) == (0.0, False)
    store.renew(replace(store.stored.record, launch="the next"))
    view = observer.poll()
    assert (view.free_since, view.is_renewed) == (5.0, False)
    store.errors = [OSError("unreachable")]
    assert observer.poll().error == "unreachable"


def test_a_renewal_after_a_reset_may_be_late(store, hold):
    launch = hold()[0].record.launch
    observer = LeaseObserver(store, store.clock)
    observer.poll()
    store.now = store.renew_seconds + LATE_RENEWAL_SECONDS
    assert not observer.poll(0.0, launch).is_early
    store.now += 0.01
    assert observer.poll(0.0, launch).is_early


def test_a_repeater_outlasts_errors_and_ends_before_close_returns():
    errors, threads, has_succeeded = [OSError(), UsageError("damaged")], [], threading.Event()

    def act():
        if errors:
            raise errors.pop()
        threads.append(threading.current_thread())
        has_succeeded.set()

    repeater = Repeater(act, lambda: 0.001)
    assert has_succeeded.wait(30)
    repeater.close()
    assert threads[0].daemon and not threads[0].is_alive()
