"""Streams give the plain loop's result, with each sample trained once."""

import json
import random
import sys
from contextlib import closing
from itertools import count, islice
from types import ModuleType

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import shoal
from tests.fleet.data_parity import SCENARIOS, build, check_parity, collect, train, train_plain
from tests.launcher.supervised import Run
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.slow

RULES = [None, shoal.sync.Leader(sync_every=2, pull=0.1)]


class Stream(IterableDataset):
    def __init__(self, iterate):
        self.iterate = iterate

    def __iter__(self):
        return iter(self.iterate())


class Counter(IterableDataset):
    """Follows torchdata's protocol, and shards itself between loader processes."""

    def __init__(self, length):
        self.length, self.position, self.reads = length, 0, 0

    def __iter__(self):
        info = get_worker_info()
        shard = range(info.id, self.length, info.num_workers) if info else range(self.length)
        for value in shard[self.position :]:
            self.position, self.reads = self.position + 1, self.reads + 1
            yield torch.tensor(value)
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize(
    ("length", "drop_last", "limit"),
    [(24, False, None), (30, False, 9), (27, True, None), (99, False, 3)],
)
def test_stream_matches_the_plain_loop(length, drop_last, limit, scenario, tmp_path):
    def make():
        return DataLoader(Stream(lambda: range(length)), 4, drop_last=drop_last)

    check_parity(make, scenario, tmp_path, limit_steps=limit)


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("limit", [None, 3])
def test_stateful_stream_matches_the_plain_loop(limit, scenario, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("shoal.data.streams.STATE_EVERY_SAMPLES", 32)
    check_parity(lambda: DataLoader(Counter(77), 4), scenario, tmp_path, limit_steps=limit)
    assert "Replaying" not in caplog.text


@pytest.mark.filterwarnings(
    "ignore:'set_vital' is deprecated", "ignore:This DataLoader will create"
)
@pytest.mark.release_check
def test_loader_processes_resume_through_torchdata(tmp_path, caplog):
    pytest.importorskip("torchdata")
    check_parity(lambda: DataLoader(Counter(512), 32, num_workers=2), "resume", tmp_path, batch=32)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("scenario", ["kill_and_join", "resume", "leader_resume"])
@pytest.mark.parametrize("shuffled", [False, True])
@pytest.mark.ci_cases("True-resume")
def test_hugging_face_stream_matches_the_plain_loop(shuffled, scenario, tmp_path, caplog):
    datasets = pytest.importorskip("datasets")
    files = [tmp_path / f"{shard}.jsonl" for shard in range(3)]
    for shard, file in enumerate(files):
        file.write_text("\n".join(json.dumps({"id": i}) for i in range(shard, 500, 3)))

    def make():
        stream = datasets.IterableDataset.from_json(list(map(str, files)), cache_dir=str(tmp_path))
        return DataLoader(stream.shuffle(seed=1, buffer_size=50) if shuffled else stream, 32)

    check_parity(make, scenario, tmp_path / "run", batch=32)
    assert ("Replaying" in caplog.text) == shuffled  # the state omits the shuffle buffer


class CounterInADatasetsPackage(Counter):
    __module__ = "datasets.text"


def test_a_stream_from_the_users_own_datasets_package_resumes(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "datasets", ModuleType("datasets"))
    monkeypatch.setattr("shoal.data.streams.STATE_EVERY_SAMPLES", 32)
    check_parity(lambda: DataLoader(CounterInADatasetsPackage(77), 4), "resume", tmp_path)


def test_resuming_a_stateful_stream_does_not_read_it_again(tmp_path):
    for step in (20, 21):
        stream = Counter(10**6)
        train(DataLoader(stream, 64), stop_at=step, batch=64, run_dir=tmp_path, resume=True)
    assert stream.reads < 500 < 21 * 192 <= stream.position


def test_an_iterator_may_hold_the_state(tmp_path):
    class Cursor(Counter):
        def __iter__(self):
            return self

        def __next__(self):
            self.position, self.reads = self.position + 1, self.reads + 1
            return self.position

    for step in (20, 21):
        cursor = Cursor(None)
        loader = DataLoader(Stream(cursor.__iter__), 64)
        train(loader, stop_at=step, batch=64, run_dir=tmp_path, resume=True)
    assert cursor.reads < 500 < 21 * 192 <= cursor.position


@pytest.mark.parametrize("sync", RULES)
@pytest.mark.parametrize(("data", "limit"), [(Stream(lambda: range(9)), None), (range(17), 3)])
def test_a_scheduler_takes_one_step_per_batch_across_short_epochs(data, limit, sync):
    (model, optimizer), rates = build(), []
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    with shoal.init(model, optimizer, scheduler=scheduler, sync=sync) as fleet:
        for _ in fleet.steps(data, local_batch=4, limit_steps=limit, max_steps=12):
            fleet.backward(model.weight.sum())
            fleet.step()
            rates.append(fleet.lr)
    assert rates == pytest.approx([0.05 * 0.9**step for step in range(12)])


def test_a_stream_may_use_the_global_generators():
    loader = DataLoader(Stream(lambda: (random.randrange(99) for _ in range(60))), 4)
    script = ThreadScript(joins={2: 7}, failures={2: [1]})
    for result in run_workers(3, lambda world: train(loader, world=world), script):
        torch.testing.assert_close(result, train(loader))


@pytest.mark.parametrize("other", [range(30), [*range(30), *range(18)]])
def test_streams_that_differ_are_refused(other):
    def worker(world, **options):
        stream = Stream(lambda: other if world.number else range(48))
        return train(DataLoader(stream, 4), options, world=world)

    with pytest.raises(
        shoal.UsageError, match=r"differs between workers at step 2.*replayable=False"
    ):
        run_workers(2, worker)
    with pytest.raises(shoal.UsageError, match="Pass limit_steps="):
        run_workers(1, lambda world: worker(world, replayable=False))
    results = run_workers(2, lambda world: worker(world, replayable=False, limit_steps=5))
    assert [result[1:] for result in results] == [(15, 180)] * 2


def test_workers_share_a_queue_that_cannot_be_replayed():
    queue, options = count(), {"local_batch": 4, "limit_steps": 3, "replayable": False}
    seen = run_workers(2, lambda world: collect(queue, epochs=2, init={"world": world}, **options))
    assert sorted(torch.tensor(seen).flatten().tolist()) == list(range(48))


@pytest.mark.parametrize("sync", RULES)
def test_empty_and_exhausted_streams_are_refused(sync):
    options = {"epochs": 2, "init": {"sync": sync}, "local_batch": 2}
    with pytest.raises(shoal.UsageError, match=r"no samples in epoch 0.*path"):
        collect(Stream(list), **options)
    with pytest.raises(shoal.UsageError, match=r"no samples in epoch 1.*starts again"):
        collect(iter(range(2)), **options)
    assert collect(Stream(lambda: range(2)), **options) == [[0, 1], [0, 1]]


@pytest.mark.parametrize("sync", RULES)
def test_a_failed_or_changed_stream_leaves_the_checkpoint_intact(sync, tmp_path):
    def failing():
        yield from range(70)
        raise OSError("connection reset")

    init = {"run_dir": tmp_path, "resume": True, "sync": sync}
    good = DataLoader(Stream(lambda: range(90)), 4)
    train(good, stop_at=2, **init)
    with pytest.raises(OSError, match=r"failed after 70 samples.*resume the run"):
        train(DataLoader(Stream(failing), 4), **init)
    with pytest.raises(shoal.UsageError, match="first 24 samples in epoch 0 differ"):
        train(DataLoader(Stream(lambda: islice(count(1), 90)), 4), **init)
    torch.testing.assert_close(train(good, **init), train_plain(good))


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (Stream(lambda: range(7)), range(7)),
        (DataLoader(Stream(lambda: range(7)), 2, drop_last=True), range(6)),
        (DataLoader(range(7), 2, shuffle=True), range(7)),
        (DataLoader(range(7), 2, sampler=[5, 1, 3]), [5, 1, 3]),
        (DataLoader(range(7), batch_sampler=[[5], [1, 3, 2], [0]]), [5, 1, 3, 2, 0]),
        (DataLoader(torch.arange(6).view(2, 3), None), range(6)),
    ],
)
def test_evaluate_and_predict_take_loaders_and_streams(data, expected):
    def worker(world):
        with shoal.init(*build(), world=world) as fleet:
            scores = fleet.evaluate(data, lambda _, ids: {"mean": (ids.sum(), len(ids))})
            return scores["mean"], fleet.predict(data, lambda _, ids: ids).tolist()

    assert run_workers(2, worker) == [(sum(expected) / len(expected), list(expected))] * 2


LEADER = """
import os, signal, torch, shoal

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(70))

name, model = os.environ["SHOAL_WORKER"], torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
fleet = shoal.init(model, optimizer, sync=shoal.sync.Leader(sync_every=2), lost="again")
for epoch in fleet.epochs(2):
    for ids in fleet.batches(Stream(), local_batch=4):
        if name == "w0" and fleet.step_count == 4:
            os.kill(os.getpid(), signal.SIGKILL)
        fleet.backward(model(torch.ones(1)).square().mean())
        fleet.step()
        with open(f"{__file__}.{name}", "a") as file:
            print(*(ids + 70 * epoch).tolist(), file=file)
    fleet.evaluate(Stream(), lambda model, ids: {"mean": (ids.sum(), len(ids))})
"""


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_leader_trains_each_sample_once_through_a_kill_and_a_join(tmp_path):
    with closing(Run(tmp_path, LEADER, "--workers", "2:2")) as run:
        assert run.wait(240) == 0, run.out + run.err
    seen = [path.read_text().split() for path in tmp_path.glob("train.py.*")]
    assert len(seen) == 3
    assert sorted(int(sample) for own in seen for sample in own) == list(range(140))
    summary = json.loads((run.run_dir / "summary.json").read_text())
    assert (summary["samples_used"], summary["samples_missed"]) == (140, 0)


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_leader_refuses_streams_that_differ(tmp_path):
    with closing(
        Run(tmp_path, LEADER.replace("range(70)", "[os.getpid()] * 70"), "--workers", "2:2")
    ) as run:
        assert run.wait(240) == 2, run.out + run.err
    assert "differs between workers at step 2" in run.out + run.err
