"""The comparisons that each of two worker processes makes for a case."""

import contextlib
import os
import shutil
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import default_collate

import shoal
from shoal.distributed.elastic.world import ElasticWorld
from tests.support import processes
from tests.support.coordinator import Coordinator
from tests.support.links import Board, BoardLink

WORKERS = 2
INTERRUPT_STEP = 1
RUNNING_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


@dataclass
class TrainingResult:
    model: nn.Module
    # For each committed step, each micro-batch's (indices, torch RNG state, NumPy RNG state).
    steps: list = field(default_factory=list)
    eval_loss: float | None = None


def train_with_shoal(case, dataset, *, seed=0, on_step=lambda fleet: None, save=None, **options):
    model = case.make_model(seed)
    optimizer = case.make_optimizer(model)
    result, forward, draws = TrainingResult(model), case.wrap(model), []
    with shoal.init(model, optimizer, seed=0, **case.init_options(), **options) as fleet:
        step_hook = case.make_step_hook(optimizer, fleet)
        for _ in fleet.epochs(case.epochs):
            for indices, batch in case.batches(fleet, dataset):
                draws.append((indices.tolist(), torch.get_rng_state(), np.random.get_state()))
                fleet.backward(case.loss(forward, batch))
                if fleet.step():
                    result.steps.append(draws[-case.local_batch // case.micro_batch :])
                    step_hook()
                    on_step(fleet)
        if save:
            fleet.save(save)
            result.eval_loss = case.evaluate(model)
    return result


def train_reference(case, dataset, steps, *, ddp):
    """Replay the same batches and random draws in a plain loop or under DDP."""
    model = case.make_model(seed=0)
    optimizer = case.make_optimizer(model)
    step_hook, forward = case.make_step_hook(optimizer), case.wrap(model)
    if ddp:
        forward = nn.parallel.DistributedDataParallel(
            forward, find_unused_parameters=True, forward_sync_buffers=False
        )
    for draws in steps:
        for number, (indices, torch_state, numpy_state) in enumerate(draws, 1):
            _, batch = default_collate([dataset[index] for index in indices])
            torch.set_rng_state(torch_state)
            np.random.set_state(numpy_state)
            with forward.no_sync() if ddp and number < len(draws) else contextlib.nullcontext():
                with case.autocast():
                    loss = case.loss(forward, batch)
                (loss / len(draws)).backward()
        optimizer.step()
        optimizer.zero_grad()
        step_hook()
    # shoal averages BatchNorm statistics over the workers, where DDP would keep rank 0's.
    for name, buffer in model.named_buffers():
        if ddp and name.endswith(RUNNING_STATISTICS) and buffer.is_floating_point():
            dist.all_reduce(buffer.div_(WORKERS))
    return model


def compare_models(label, actual, expected, *, ignore=(), tolerance=0.0):
    """Return mismatches instead of raising, so that both workers go on to the next comparison."""
    states = [
        {name: value for name, value in model.state_dict().items() if not name.endswith(ignore)}
        for model in (actual, expected)
    ]
    try:
        torch.testing.assert_close(*states, rtol=10 * tolerance, atol=tolerance, check_stride=True)
    except AssertionError as error:
        return [f"{label}: {error}"]
    return []


def compare_with_reference(case, dataset, result, *, ddp):
    indices = [[index for draws in result.steps for draw in draws for index in draw[0]]]
    if ddp:
        indices *= WORKERS
        dist.all_gather_object(indices, indices[0])
    assert np.bincount(np.concatenate(indices)).tolist() == [case.epochs] * len(dataset)
    assert not all(
        map(torch.equal, result.model.parameters(), case.make_model(seed=0).parameters())
    )
    reference = train_reference(case, dataset, result.steps, ddp=ddp)
    # shoal updates BatchNorm statistics once per step, and a plain loop once per micro-batch.
    ignore = RUNNING_STATISTICS if case.accumulation else ()
    label, tolerance = ("DDP", 1e-6) if ddp else ("plain loop", 0.0)
    return compare_models(label, result.model, reference, ignore=ignore, tolerance=tolerance)


@contextlib.contextmanager
def elastic_run(path):
    """Start a coordinator for one run, and yield a function that connects a worker to it."""
    with contextlib.ExitStack() as stack:
        if dist.get_rank() == 0:
            coordinator = Coordinator(join_seconds=30.0)
            stack.callback(coordinator.close)
            Board.create(path, workers=WORKERS + 1, coordinator=coordinator.address)
        dist.barrier()
        # No step runs on fewer workers, so the result does not depend on when a worker joins.
        yield lambda slot: ElasticWorld(BoardLink(path, slot=slot), min_workers=WORKERS)
        dist.barrier()


class WorkerCrash(Exception):
    pass


def crash(world, fleet):
    if fleet.step_count == INTERRUPT_STEP:
        world.close()  # Drops the connections; the exception alone would be a graceful leave.
        raise WorkerCrash


def compare(case, directory):
    """Save the two-worker model; return all mismatches and that model's evaluation loss."""
    rank, dataset = dist.get_rank(), case.make_dataset(WORKERS)
    mismatches = []
    if rank == 0:
        single = case.make_dataset(workers=1)
        mismatches += compare_with_reference(
            case, single, train_with_shoal(case, single), ddp=False
        )

    def copy_checkpoint(fleet):
        if fleet.step_count == INTERRUPT_STEP:
            fleet.checkpoint()
            if fleet.is_primary:
                shutil.copytree(directory / "whole/checkpoints", directory / "resumed/checkpoints")

    with elastic_run(directory / "whole.control") as connect:
        whole = train_with_shoal(
            case,
            dataset,
            world=connect(rank),
            run_dir=directory / "whole",
            on_step=copy_checkpoint,
            save=directory / "model.safetensors",
        )
    mismatches += compare_with_reference(case, dataset, whole, ddp=True)

    # Resuming and joining workers start from other weights, so all state has to be restored.
    with elastic_run(directory / "resumed.control") as connect:
        resumed = train_with_shoal(
            case, dataset, seed=1, world=connect(rank), run_dir=directory / "resumed", resume=True
        )
    assert len(resumed.steps) == len(whole.steps) - INTERRUPT_STEP
    mismatches += compare_models("resumed", resumed.model, whole.model)

    with elastic_run(directory / "joined.control") as connect:
        if rank == 0:
            joined = train_with_shoal(case, dataset, world=connect(0))
        else:
            world = connect(1)
            with contextlib.suppress(WorkerCrash):
                train_with_shoal(case, dataset, world=world, on_step=partial(crash, world))
            joined = train_with_shoal(case, dataset, seed=2, world=connect(2))
    mismatches += compare_models("joined", joined.model, whole.model)
    return mismatches, whole.eval_loss


def serve(rank, store):
    os.environ["RANK"] = str(rank)  # Gives each worker its own log files.
    dist.init_process_group("gloo", init_method=store.as_uri(), rank=rank, world_size=WORKERS)
    # Reaching the limit would otherwise turn compilation off silently.
    torch._dynamo.config.fail_on_recompile_limit_hit = True
    while True:
        processes.tell(compare(*processes.hear()))
        torch.compiler.reset()
