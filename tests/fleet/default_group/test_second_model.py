"""DDP wrappers outside the fleet's model. The oracle is real DDP on Gloo."""

import json
import os
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import shoal
from shoal.sync import LocalSGD
from tests.fleet.default_group import second_model
from tests.fleet.default_group.launching import launch, run_ranks
from tests.fleet.default_group.second_model import FORMS, X, train
from tests.printed import list_warnings
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet"),
]


def run_ddp(rank, directory):
    os.environ["RANK"] = str(rank)
    dist.init_process_group("gloo")
    torch.save({form: train(form, rank) for form in FORMS}, directory / f"{rank}.pt")


@pytest.fixture(scope="module")
def ddp(tmp_path_factory):
    directory = tmp_path_factory.mktemp("ddp")
    run_ranks(directory, run_ddp, directory)
    return torch.load(directory / "0.pt")


@pytest.fixture
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def train_on_threads(form, script=None, stop_at=None, **options):
    def worker(world):
        return train(form, world.number, {"world": world, **options}, stop_at=stop_at)

    return run_workers(2, worker, script)


@pytest.mark.processes
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("failing", [[], [3, 6]], ids=["steady", "failed steps"])
def test_both_modules_equal_ddp(ddp, default_group, form, failing):
    script = ThreadScript(failures={exchange: [0, 1] for exchange in failing})
    torch.testing.assert_close(train_on_threads(form, script), [ddp[form]] * 2)


@pytest.mark.processes
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.ci_cases("same optimizer", "accumulated")
def test_a_resume_equals_ddp(ddp, default_group, tmp_path, form):
    train_on_threads(form, stop_at=6, run_dir=tmp_path)
    resumed = train_on_threads(form, run_dir=tmp_path, resume=True)
    torch.testing.assert_close(resumed, [ddp[form]] * 2)


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("form", "place"),
    [
        ("accumulated", "model"),
        ("critic first", "model"),
        ("generator first", "critic"),
        ("rare update", "model"),
    ],
)
@pytest.mark.release_check
def test_a_kill_of_rank_zero_equals_ddp(ddp, tmp_path, form, place):
    arguments = second_model.__file__, form, place, tmp_path / "result"
    code, log = launch(tmp_path, "--workers", "2:2", *arguments)
    assert code == 0 and "w2" in log, log
    assert (
        json.loads((tmp_path / "run/run.json").read_text())["config"]["model"]["name"] == "Linear"
    )
    for rank in range(2):
        torch.testing.assert_close(torch.load(tmp_path / f"result-{rank}.pt"), ddp[form])


@pytest.mark.parametrize("is_shared", [True, False], ids=["same optimizer", "own optimizer"])
@pytest.mark.parametrize(
    "script", [None, ThreadScript(kills={0: 2}, joins={2: 4})], ids=["steady", "kill and join"]
)
def test_fleet_backward_weights_the_second_module_as_it_does_the_model(
    default_group, script, is_shared
):
    """Three micro-batches of unequal weight per step. The oracle is one process with the global batch."""

    def build():
        torch.manual_seed(0)
        model = nn.Linear(4, 4).double()
        head = DistributedDataParallel(nn.Linear(4, 1).double(), init_sync=False)
        groups = [[*model.parameters()], [*head.parameters()]]
        groups = [groups[0] + groups[1]] if is_shared else groups
        return model, head, [torch.optim.SGD(group, lr=0.1, momentum=0.9) for group in groups]

    def sum_losses(outputs, x):
        weights = x[:, :1].abs()
        return (outputs.square() * weights).sum(), weights.sum()

    def worker(world):
        model, head, (optimizer, *others) = build()
        with shoal.init(model, optimizer, world=world, batch_policy="constant:6") as fleet:
            for other in others:
                fleet.register("head", head)
                fleet.register("head_optimizer", other)
            for x in fleet.steps(X, local_batch=2, shuffle=False, max_steps=8):
                loss, weight = sum_losses(head(model(x)), x)
                fleet.backward(loss, weight=weight, reduction="sum")
                for other in others if fleet.step() else ():
                    other.step()
                    other.zero_grad()
        return model.state_dict(), head.state_dict()

    model, head, optimizers = build()
    for x in X.split(6) * 2:
        torch.div(*sum_losses(head.module(model(x)), x)).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    results = [r for r in run_workers(3, worker, script) if not isinstance(r, Ended)]
    expected = [(model.state_dict(), head.state_dict())] * len(results)
    torch.testing.assert_close(results, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("is_wrapper", [True, False], ids=["wrapper", "module"])
def test_a_wrapped_module_cannot_belong_to_a_rank(default_group, is_wrapper):
    model, critic, optimizers = second_model.build("own optimizer")
    with shoal.init(model, optimizers[0]) as fleet:
        with pytest.raises(shoal.UsageError, match="averages its gradients"):
            fleet.register("critic", critic if is_wrapper else critic.module, per_rank=True)
        fleet.register("critic", critic)
        fleet.register("unwrapped", nn.Linear(2, 2), per_rank=True)


def test_a_shared_modules_buffers_can_belong_to_the_ranks(tmp_path, caplog):
    def train(world, *, has_own_buffers=True, stop_at=None, **options):
        model = nn.Linear(4, 1).double()
        nn.init.ones_(model.weight)
        nn.init.zeros_(model.bias)
        norm = nn.BatchNorm1d(4).double()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, world=world, **options) as fleet:
            fleet.register("norm", norm)
            if has_own_buffers:
                fleet.register("buffers", dict(norm.named_buffers()), per_rank=True)
            for _ in fleet.epochs(2):
                for x in fleet.batches(X, local_batch=3, shuffle=False):
                    fleet.backward(model(norm(x).detach()).square().mean())
                    fleet.step()
                    if fleet.step_count == stop_at:
                        fleet.stop()
        return norm.state_dict()

    expected = run_workers(2, partial(train, has_own_buffers=False))
    assert "also register dict(module.named_buffers()) with per_rank=True" in caplog.text
    assert not torch.equal(expected[0]["running_mean"], expected[1]["running_mean"])
    run_workers(2, partial(train, stop_at=3, run_dir=tmp_path))
    caplog.clear()
    resumed = run_workers(2, partial(train, run_dir=tmp_path, resume=True))
    torch.testing.assert_close(resumed, expected)
    assert list_warnings(caplog) == []


def test_a_sync_rule_refuses_a_second_module(default_group):
    model, head = nn.Linear(4, 4).double(), DistributedDataParallel(nn.Linear(4, 1).double())
    sync = LocalSGD(sync_every=2)
    with pytest.raises(shoal.UsageError, match=r"nn\.ModuleList"):
        shoal.init(model, torch.optim.SGD([*model.parameters(), *head.parameters()]), sync=sync)

    def train():
        with shoal.init(model, torch.optim.SGD(model.parameters()), sync=sync) as fleet:
            for x in fleet.steps(X, local_batch=2, max_steps=2):
                fleet.backward(head(model(x)).mean())
                fleet.step()
            return fleet.step_count

    with pytest.raises(shoal.UsageError, match=f"module that it calls at {__file__}"):
        train()
    head.requires_grad_(False)
    assert train() == 2


@pytest.mark.parametrize("call", ["fleet.all_reduce", "a sum that is kept", "a sum that is logged"])
def test_a_sum_that_lacks_a_worker_of_its_step_is_reported(default_group, caplog, caveats, call):
    def worker(world):
        model = nn.Linear(4, 1).double()
        with shoal.init(
            model, torch.optim.SGD(model.parameters()), world=world, batch_policy="split:4"
        ) as fleet:
            total = fleet.register("total", torch.zeros(1))
            fleet.ignore_state("kills")
            for x in fleet.steps(X, local_batch=2, max_steps=4):
                fleet.backward(model(x).mean())
                assert fleet.step()
                if world.number == 0 and fleet.step_count == 2:
                    kills[0] = 0  # in its next exchange
                if call == "fleet.all_reduce":
                    fleet.all_reduce(1, "mean")
                else:
                    dist.barrier()
                    dist.all_reduce(count := torch.ones(1))
                    total += count * (call == "a sum that is kept")

    kills = {0: 99}
    run_workers(2, worker, ThreadScript(kills=kills))
    warnings, notes = list_warnings(caplog), caveats.getvalue().splitlines()
    if call == "a sum that is logged":
        assert warnings == []
    (text,) = notes if call == "a sum that is logged" else warnings
    assert "Only 1 of 2 workers" in text and f"{__file__}:" in text
