"""An interrupted simulation continues from its checkpoint, bit for bit."""

import itertools
import os
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from shoal.errors import UsageError
from shoal.migrate.simulations import EARLIER_FORMAT
from shoal.papers.simulation import checkpoint
from shoal.papers.simulation.config import ClusterEvent
from shoal.papers.simulation.faults import WorkerFault
from shoal.papers.simulation.simulate import simulate
from shoal.papers.simulation.training import OptimizerConfig
from shoal.scaling import schedules
from shoal.sync import AllReduce, Leader, LeaderGated, LocalSGD, SparseLoCo
from tests.simulation.test_simulate import RUNS
from tests.simulation.tiny_simulation import setup, tiny

pytestmark = [pytest.mark.slow, pytest.mark.release_check]

EVENTS = (
    ClusterEvent(kind="kill", at_samples=150),
    ClusterEvent(kind="join", at_samples=300, workers=2),
)
CASES = RUNS | {
    "sparse": (SparseLoCo(sync_every=4, overlap=True), {}),
    "gated": (LeaderGated(sync_every=4), {"faults": {1: (WorkerFault(kind="noise"),)}}),
    "shards": (LocalSGD(sync_every=4), {"shards": "fixed", "wire": "bf16"}),
    "adamw": (Leader(sync_every=4), {"optimizer": OptimizerConfig(kind="adamw", lr=0.01)}),
    "rmsprop": (Leader(sync_every=4), {"optimizer": OptimizerConfig(kind="rmsprop", lr=0.01)}),
    "schedule": (Leader(sync_every=4), {"schedule": schedules.cosine()}),
}


@pytest.fixture
def interrupted(tmp_path, monkeypatch):
    """Return a function that simulates with about five interruptions, and the sync points it ran."""
    monkeypatch.setattr(checkpoint, "SAVE_SECONDS", 0.0)
    save = checkpoint.SimulationCheckpoint.save_if_due

    def run(create):
        points = []
        stops = list(range(1, create().samples, create().samples // 5))

        def save_and_stop(self, scheduler):
            points.append(scheduler.cluster.leases.used)
            if stops and points[-1] >= stops[0]:
                stops.pop(0)
                save(self, scheduler)
                raise KeyboardInterrupt

        monkeypatch.setattr(checkpoint.SimulationCheckpoint, "save_if_due", save_and_stop)
        for attempt in itertools.count():
            torch.manual_seed(attempt)
            try:
                return simulate(create(), tmp_path), points, attempt
            except KeyboardInterrupt:
                pass

    return run


@pytest.mark.parametrize("name", CASES)
def test_every_rule_resumes_through_kills_and_joins(interrupted, name):
    rule, changes = CASES[name]

    def create():
        return setup(rule, samples=800, events=EVENTS, **changes)

    record, points, interruptions = interrupted(create)
    assert record.to_dict() == simulate(create()).to_dict()
    assert interruptions >= 1 and points == sorted(points)


@pytest.mark.parametrize("micro_batch", [None, 4])
def test_dropout_batch_norm_and_hooks_resume(interrupted, micro_batch):
    def model():
        net = nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Dropout(), nn.Linear(6, 3))
        net.register_forward_pre_hook(lambda _, inputs: 2 * inputs[0])
        return net

    def create():
        workload = replace(tiny(), model=model, micro_batch=micro_batch)
        return replace(setup(Leader(sync_every=4), samples=400), workload=workload)

    record, points, interruptions = interrupted(create)
    assert record.to_dict() == simulate(create()).to_dict()
    assert interruptions == 5 and points == sorted(points)


def test_other_settings_neither_use_nor_replace_a_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "SAVE_SECONDS", 0.0)
    first = setup(Leader(sync_every=4), samples=128)
    x, y = first.workload.train
    others = [
        replace(first, seed=1),
        replace(first, rule=Leader(sync_every=4, pull=0.5)),
        replace(first, optimizer=OptimizerConfig(lr=0.01, options={"dampening": 0.0})),
        replace(first, workload=replace(first.workload, train=(2 * x, y))),
    ]
    for one in (first, *others):
        assert simulate(one, tmp_path).to_dict() == simulate(one).to_dict()
    assert len(list(tmp_path.iterdir())) == 5


def test_a_damaged_checkpoint_is_refused_and_kept(tmp_path):
    config = setup(Leader(sync_every=4))
    path = checkpoint.SimulationCheckpoint(tmp_path, config).path
    path.write_bytes(b"damaged")
    with pytest.raises(UsageError, match="Delete it"):
        simulate(config, tmp_path)
    assert path.exists()


def test_a_checkpoint_from_before_the_rule_chose_keeps_the_papers_values(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "_FORMAT", EARLIER_FORMAT)
        papers = setup(Leader(sync_every=4, pull=0.1))
        earlier = checkpoint.SimulationCheckpoint(tmp_path, papers).path
    config = setup(Leader(sync_every=4))
    assert config.rule.pull == 0.5
    assert checkpoint.SimulationCheckpoint(tmp_path, config).path != earlier
    earlier.touch()
    assert checkpoint.SimulationCheckpoint(tmp_path, config).path == earlier


def test_a_checkpoint_runs_no_code(tmp_path):
    class Marker:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "marker"),)

    config = setup(Leader(sync_every=4))
    torch.save(Marker(), checkpoint.SimulationCheckpoint(tmp_path, config).path)
    with pytest.raises(UsageError, match="mkdir"):
        simulate(config, tmp_path)
    assert not (tmp_path / "marker").exists()


def test_a_simulation_that_cannot_save_warns_once_and_finishes(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(checkpoint, "SAVE_SECONDS", 0.0)
    (tmp_path / "file").touch()
    assert simulate(setup(Leader(sync_every=4)), tmp_path / "file").ended == "finished"
    assert caplog.text.count("Cannot write") == 1


class Noisy:
    def __init__(self, x, y):
        self.x, self.y, self.generator = x, y, torch.Generator().manual_seed(0)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + torch.randn(8, generator=self.generator), self.y[index]


def test_a_dataset_with_its_own_generator_resumes(interrupted):
    def create():
        config = setup(Leader(sync_every=4), samples=400)
        train = Noisy(*config.workload.train)
        return replace(config, workload=replace(config.workload, train=train))

    record, points, interruptions = interrupted(create)
    assert record.to_dict() == simulate(create()).to_dict()
    assert interruptions == 5 and points == sorted(points)


class Counting(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += self.training
        return super().forward(x) * min(1, (1 + self.calls) / 20)


class Centering(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.register_buffer("mean", torch.zeros(()))

    def forward(self, x):
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * x.mean()
        return super().forward(x - self.mean)


class CenteringInPlace(Centering):
    def forward(self, x):
        if self.training:
            self.mean.copy_(0.9 * self.mean + 0.1 * x.mean())
        return nn.Linear.forward(self, x - self.mean)


class CountingPrivately(nn.Linear):
    _calls = 0

    def forward(self, x):
        self._calls += 1
        return super().forward(x)


class CountingInAnArray(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.calls = np.zeros(1)

    def forward(self, x):
        self.calls += 1
        return super().forward(x)


class Drawing(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.generator = np.random.default_rng(0)

    def forward(self, x):
        return super().forward(x + self.generator.normal())


def nest(layer, rule, mode):
    config = setup(rule, samples=128, mode=mode)
    workload = replace(config.workload, model=lambda: nn.Sequential(nn.Sequential(layer(8, 3))))
    return replace(config, workload=workload)


@pytest.mark.parametrize("mode", ["loop", "auto"])
@pytest.mark.parametrize("layer", [Counting, CountingPrivately, CountingInAnArray, Drawing])
def test_a_model_with_state_of_its_own_gets_no_checkpoint(
    layer, mode, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(checkpoint, "SAVE_SECONDS", 0.0)
    assert simulate(nest(layer, Leader(sync_every=4), mode), tmp_path).engine == "loop"
    assert "changes its attributes" in caplog.text
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("rule", [Leader(sync_every=4), AllReduce()])
@pytest.mark.parametrize("mode", ["loop", "auto"])
def test_a_replaced_buffer_counts_like_one_updated_in_place(interrupted, rule, mode):
    record, _, interruptions = interrupted(lambda: nest(Centering, rule, mode))
    expected = simulate(nest(CenteringInPlace, rule, "loop"))
    assert record.evaluations == expected.evaluations
    assert interruptions >= 1
    assert simulate(nest(CenteringInPlace, rule, "auto")).engine == "vmap"


def test_a_workload_that_cannot_be_hashed_still_runs(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(checkpoint, "SAVE_SECONDS", 0.0)
    edges = torch.eye(3).to_sparse()

    class Graph(nn.Linear):
        def forward(self, x):
            return (edges @ super().forward(x).T).T

    config = setup(Leader(sync_every=4), samples=128, mode="loop")
    config = replace(config, workload=replace(config.workload, model=lambda: Graph(8, 3)))
    assert simulate(config, tmp_path).to_dict() == simulate(config).to_dict()
    assert "Cannot write" in caplog.text


def test_other_pretrained_weights_or_optimizer_code_have_another_checkpoint(tmp_path):
    def load_model():
        model = nn.Linear(8, 3)
        nn.init.constant_(model.bias, float((tmp_path / "bias").read_text()))
        return model

    def find_path(bias, step):
        (tmp_path / "bias").write_text(bias)
        (tmp_path / "own.py").write_text(
            f"import torch\nclass Own(torch.optim.SGD):\n    def step(self):\n        {step}\n"
        )
        optimizer = OptimizerConfig(kind="own.py:Own", base=tmp_path)
        config = setup(Leader(), optimizer=optimizer)
        config = replace(config, workload=replace(config.workload, model=load_model))
        return checkpoint.SimulationCheckpoint(tmp_path, config).path

    first = find_path("0", "pass")
    assert first == find_path("0", "pass") != find_path("1", "pass")
    assert first != find_path("0", "super().step()")
