"""Schedulers, several optimizers, fp16 and unfreezing on two real workers under sync rules."""

import contextlib

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F

import shoal
from tests.fleet.optim.test_optimizers import WithFunction, muon_and_adamw
from tests.fleet.small_fleet import classes, classifier
from tests.support import processes

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]
worker = pytest.importorskip("tests.parity.worker")


def train(world, sync, *, frozen_at_init=True, thaw_at=1, crash_at=None, driven=False, **options):
    model, rates = classifier(), {}
    model[0].requires_grad_(not frozen_at_init)
    optimizers = muon_and_adamw(model)
    scheduler = WithFunction(optimizers[0])
    options["scheduler"] = scheduler if driven else None
    with shoal.init(model, optimizers, world=world, sync=sync, **options) as fleet:
        for _ in fleet.epochs(2):
            for x, y in fleet.batches(classes(64), local_batch=4):
                if (step := fleet.step_count) == crash_at:
                    world.close()
                    raise worker.WorkerCrash
                model[0].requires_grad_(step >= thaw_at)
                overflows = fleet.loss_scale > 1 and (step, fleet.rank) == (2, 1)
                fleet.backward(F.cross_entropy(model(x), y) * (1e4 if overflows else 0.1))
                if fleet.step():
                    rates[step] = fleet.lr
                    if not driven:
                        scheduler.step()
    assert fleet.samples_seen == 128
    return model.state_dict(), rates, fleet.loss_scale


def compare(rank, directory):
    store = (directory / "store").as_uri()
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)

    def run(name, sync, **options):
        with worker.elastic_run(directory / name) as connect:
            with contextlib.suppress(worker.WorkerCrash):
                return train(connect(rank), sync, **options)
            return train(connect(2), sync, **options | {"crash_at": None})

    leader = shoal.sync.Leader(sync_every=2, momentum_policy="interpolate", pull=0.1)
    for sync in (leader, shoal.sync.DiLoCo(sync_every=2, outer_lr=0.7, outer_momentum=0.9)):
        # One worker unfreezes a round before the other.
        late = run(f"late-{sync.name}", sync, thaw_at=1 + 2 * rank)
        early = run(f"early-{sync.name}", sync, thaw_at=1 + 2 * rank, frozen_at_init=False)
        torch.testing.assert_close(late, early)
    for driven in (False, True):
        _, rates, _ = run(f"join-{driven}", leader, crash_at=4 if rank else None, driven=driven)
        if driven:  # the lost samples count once
            assert rates[max(rates)] == pytest.approx(0.01 / 16)
        else:
            assert rates == pytest.approx({step: 0.01 / (1 + step) for step in rates})
    warm_up = shoal.sync.LocalSGD(sync_every=2, warmup_steps=4)
    processes.tell(run("fp16", warm_up, precision="fp16")[2])


def test_two_workers(tmp_path):
    with processes.WorkerProcesses(tmp_path, {"GLOO_SOCKET_IFNAME": "lo"}) as herd:
        workers = [herd.start(compare, rank, tmp_path) for rank in range(2)]
        assert [one.message(150) for one in workers] == [2**15] * 2
