"""Gradients that travel in 16 bits. The oracle is DDP with torch's communication hooks."""

import os
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import shoal
from shoal.sync import AllReduce
from tests.fleet.default_group.launching import run_ranks
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
HOOKS = {
    torch.bfloat16: default_hooks.bf16_compress_hook,
    torch.float16: default_hooks.fp16_compress_hook,
    torch.float32: default_hooks.allreduce_hook,
}
assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0)


@pytest.fixture
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 300), nn.Tanh(), nn.Linear(300, 1))


def wrap(hook):
    model = DistributedDataParallel(make_model())
    if hook:
        model.register_comm_hook(None, hook)
    return model, torch.optim.SGD(model.parameters(), 0.01)


def train(model, optimizer, batches):
    for x in batches:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return model.module.state_dict()


def run_ported(world, hook=None, data=X, **options):
    model, optimizer = wrap(hook)
    if world is not None:
        world.min_workers = 2
    sync = AllReduce(bucket_bytes=1024)
    with shoal.init(model, optimizer, world=world, sync=sync, **options) as fleet:
        for _ in fleet.epochs(1):
            train(model, optimizer, fleet.batches(DataLoader(data, 3)))
    return model.module.state_dict()


def compute_expected(dtype):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    parameters = list(model.parameters())
    for batches in X.view(-1, 2, 3, 4):
        ranks = [torch.autograd.grad(model(x).square().mean(), parameters) for x in batches]
        for parameter, first, second in zip(parameters, *ranks, strict=True):
            parameter.grad = (first.to(dtype) / 2 + second.to(dtype) / 2).float()
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("dtype", HOOKS, ids=str)
@pytest.mark.fast_cases(1)
def test_a_hook_rounds_the_gradients(default_group, dtype):
    results = run_workers(2, partial(run_ported, hook=HOOKS[dtype]))
    assert_equal(results, [compute_expected(dtype)] * 2)


def test_the_wire_equals_the_hook_through_a_failed_step(default_group):
    results = run_workers(2, partial(run_ported, wire="bf16"), ThreadScript(failures={2: (0, 1)}))
    assert_equal(results, [compute_expected(torch.bfloat16)] * 2)


def test_a_worker_that_is_idle_in_the_first_step_gets_the_result(default_group):
    first, second = run_workers(2, partial(run_ported, wire="bf16", data=X[:1]))
    assert_equal(first, second)
    torch.testing.assert_close(first, train(*wrap(None), [X[:1]]), rtol=0, atol=1e-4)


def test_a_deterministic_run_is_not_rounded(default_group):
    run = partial(run_ported, deterministic=True)
    assert_equal(run_workers(2, partial(run, wire="bf16")), run_workers(2, run))


def test_another_hook_is_refused(default_group):
    with pytest.raises(shoal.UsageError, match="<lambda> would not run"):
        wrap(lambda state, bucket: None)


def compare_with_ddp(rank):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group("gloo")
    for dtype, hook in HOOKS.items():
        # torch refuses the bfloat16 hook by its name if there is no GPU.
        model, optimizer = wrap(None)
        model.register_comm_hook(hook, lambda hook, bucket: hook(None, bucket))
        assert_equal(train(model, optimizer, X.view(-1, 2, 3, 4)[:, rank]), compute_expected(dtype))
    with pytest.raises(shoal.UsageError, match="<lambda> would not run"):
        shoal.init(model, optimizer)
    assert_equal(run_ported(None, HOOKS[torch.float16]), compute_expected(torch.float16))


@pytest.mark.processes
def test_ddp_gives_the_same_weights(tmp_path):
    run_ranks(tmp_path, compare_with_ddp)
