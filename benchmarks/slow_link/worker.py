"""One of the workers that train an MLP on Fashion-MNIST until it reaches an accuracy.

Each trainer is a generator that yields once when it is ready, and then after every step. It yields
the weights to evaluate, or None for those of its replica.
"""

from __future__ import annotations

import argparse
import itertools
import json
import time
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.functional import cross_entropy

import shoal
from benchmarks.models import LAYERS, mlp, sharded_batches
from benchmarks.slow_link.hosts import ADDRESSES, TX_BYTES
from benchmarks.slow_link.methods import METHODS, Method
from benchmarks.torchft_baseline import start_lighthouse, torchft_manager
from shoal.distributed.control.supervisor_client import connect
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld

Samples = tuple[Tensor, Tensor]
MAX_SAMPLES = 1_100_000


def train_shoal(
    method: Method, model: nn.Module, optimizer: torch.optim.Optimizer, train: Samples, seed: int
) -> Iterator[dict[str, Tensor] | None]:
    # The default world would start training before the other hosts have joined.
    link = connect()
    timing = ElasticTimeouts().with_options(link.state.timeouts)
    world = ElasticWorld(link, timing=timing, min_workers=method.workers)
    fleet = shoal.init(model, optimizer, sync=method.rule, wire=method.wire, seed=seed, world=world)
    batches = fleet.steps(train, local_batch=method.local_batch, max_samples=2 * MAX_SAMPLES)
    for step, (x, y) in enumerate(batches):
        if fleet.workers != method.workers:
            raise RuntimeError(
                f"Expected {method.workers} workers at step {step}, got {fleet.workers}."
            )
        if step == 0:
            yield
        fleet.backward(cross_entropy(model(x), y))
        fleet.step()
        rounds = fleet._session.rounds
        if method.rule.center_at != "state":
            yield
            continue
        sizes = [parameter.numel() for parameter in model.parameters()]
        parts = zip(model.named_parameters(), rounds.local_center[0].split(sizes), strict=True)
        yield {name: part.view_as(parameter) for (name, parameter), part in parts}


def train_ddp(
    method: Method, model: nn.Module, optimizer: torch.optim.Optimizer, train: Samples, seed: int
) -> Iterator[None]:
    rule = method.rule
    if isinstance(rule, shoal.sync.PowerSGD):
        # One bucket: the hook starts collectives in callbacks, whose order can differ between ranks.
        model = nn.parallel.DistributedDataParallel(
            model, gradient_as_bucket_view=True, bucket_cap_mb=100
        )
        state = powerSGD_hook.PowerSGDState(None, rule.rank, start_powerSGD_iter=rule.warmup_steps)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    else:
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    yield from _plain_loop(method, model, optimizer, train, seed)


def train_torchft(
    method: Method, model: nn.Module, optimizer: torch.optim.Optimizer, train: Samples, seed: int
) -> Iterator[dict[str, Tensor]]:
    from torchft.local_sgd import DiLoCo

    rank, rule, url = dist.get_rank(), method.rule, [""]
    if rank == 0:
        _lighthouse, url[0] = start_lighthouse(ADDRESSES[0], min_replicas=method.workers)
    dist.broadcast_object_list(url)
    outer = torch.optim.SGD(
        model.parameters(), rule.outer_lr, rule.outer_momentum, nesterov=rule.nesterov
    )
    with (
        torchft_manager(
            url[0], ADDRESSES[rank], rank, min_replica_size=method.workers, use_async_quorum=False
        ) as manager,
        DiLoCo(
            manager,
            [model],
            optimizer,
            outer,
            rule.sync_every,
            use_bucketization=True,
            fragment_sync_delay=rule.delay,
            fragment_update_alpha=rule.mixing,
        ) as diloco,
    ):
        # Connect before the clock starts, as the other systems do.
        manager.start_quorum()
        for step, _ in enumerate(_plain_loop(method, model, optimizer, train, seed)):
            if manager.current_step() != step // rule.sync_every:
                raise RuntimeError(f"torchft did not commit the round at step {step}.")
            # With mixing, a replica differs from the outer weights.
            yield diloco._fragments[0].original_parameters


def _plain_loop(
    method: Method, model: nn.Module, optimizer: torch.optim.Optimizer, train: Samples, seed: int
) -> Iterator[None]:
    yield
    for x, y in sharded_batches(
        train, method.local_batch, dist.get_rank(), method.workers, seed=seed
    ):
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
        yield


TRAINERS = {"shoal": train_shoal, "ddp": train_ddp, "plain": _plain_loop, "torchft": train_torchft}


@torch.no_grad()
def evaluate(model: nn.Module, weights: dict[str, Tensor] | None, validation: Samples) -> float:
    """Return rank 0's accuracy on all ranks."""
    x, y = validation
    accuracy = torch.zeros((), dtype=torch.float64)
    if dist.get_rank() == 0:
        logits = torch.func.functional_call(model, weights or {}, x)
        accuracy = (logits.argmax(1) == y).double().mean()
    dist.all_reduce(accuracy)
    return accuracy.item()


def sent_bytes() -> int:
    return int(Path(TX_BYTES).read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--method", choices=METHODS, required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--accuracy", type=float, required=True)
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    method, out = METHODS[arguments.method], arguments.out
    torch.set_num_threads(1)
    # Adam's moments for inactive units become denormal, which slows down a CPU.
    torch.set_flush_denormal(True)
    train, validation = torch.load(out.parent / "data.pt")
    model = mlp(LAYERS["1m"], arguments.seed)
    optimizer = torch.optim.AdamW(model.parameters(), lr=method.lr, fused=True)
    dist.init_process_group(
        "gloo", f"file://{out}/store", rank=arguments.rank, world_size=method.workers
    )
    trainer = TRAINERS[method.system](method, model, optimizer, train, arguments.seed)
    next(trainer)
    dist.barrier()
    seconds, steps, accuracy, bytes_before = 0.0, 0, 0.0, sent_bytes()
    while (
        accuracy < arguments.accuracy and steps * method.workers * method.local_batch < MAX_SAMPLES
    ):
        started = time.perf_counter()
        *_, weights = itertools.islice(trainer, method.evaluate_every)
        steps += method.evaluate_every
        # No worker may train or send while the clock is stopped.
        dist.barrier()
        seconds += time.perf_counter() - started
        accuracy = evaluate(model, weights, validation)
        print(f"step {steps}: {seconds:.2f} s, accuracy {accuracy:.4f}", flush=True)
    result = {"seconds": seconds, "steps": steps, "accuracy": accuracy}
    result["sent_bytes"] = sent_bytes() - bytes_before
    (out / f"result-{arguments.rank}.json").write_text(json.dumps(result))
    trainer.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
