"""Train a generated script in the plain loop, under DDP and under shoal.

Each loop returns the results of the processes that finished, and the sorted samples of every step.
"""

import datetime
import functools
import itertools
import shutil
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist

import shoal
from tests.differential.script import EPOCHS, GLOBAL_BATCH, LOCAL_BATCH, Script
from tests.support.threads import ThreadScript, run_workers
from tests.survivors import survivors


def join_batches(loader):
    """Yield the global batches."""
    batches = iter(loader)
    while parts := list(itertools.islice(batches, GLOBAL_BATCH // LOCAL_BATCH)):
        yield [torch.cat(tensors) for tensors in zip(*parts, strict=True)]


def run_plain_loop(script, forward, share=slice(None)):
    def validate(tensors, measure):
        with torch.no_grad():
            total, count = measure(script.model.eval(), tensors)["loss"]
        script.model.train()
        return total.item() / count

    steps = []
    for epoch in range(EPOCHS):
        script.start_epoch(epoch)
        for batch in join_batches(script.loader):
            script.compute_loss(forward, [part[share] for part in batch]).backward()
            script.edit_gradients()
            for optimizer in script.optimizers:
                optimizer.step()
            script.model.zero_grad()
            script.end_step()
            steps.append(sorted(batch[2].tolist()))
        script.end_epoch(validate)
    return [script.collect_result()], steps


def train_plain(case):
    script = Script(case)
    return run_plain_loop(script, script.model)


@functools.cache
def connect_ranks():
    """Return a Gloo group per rank. They are kept, since destroying one in a thread can deadlock."""
    store = dist.HashStore()

    def connect(rank):
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout = datetime.timedelta(seconds=60)
        group = dist.ProcessGroup(store, rank, 2)
        kind = dist.ProcessGroup.BackendType.GLOO
        backend = dist.ProcessGroupGloo(store, rank, 2, options)
        group._set_default_backend(kind)
        group._register_backend(torch.device("cpu"), kind, backend)
        return group

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(connect, range(2)))


def train_ddp(case):
    """Train on two ranks, each of which takes every second sample of a step."""
    has_unused = case.model == "rare_branch" or case.epoch_start == "unfreeze"
    scripts = [Script(case) for _ in range(2)]
    groups = connect_ranks()

    def train(rank):
        model = torch.nn.parallel.DistributedDataParallel(
            scripts[rank].model, process_group=groups[rank], find_unused_parameters=has_unused
        )
        return run_plain_loop(scripts[rank], model, slice(rank, None, 2))

    with ThreadPoolExecutor(2) as pool:
        (first, steps), (second, _) = pool.map(train, range(2))
    return first + second, steps


def train_with_backward(script, fleet):
    trainer = fleet.optimizer if script.case.loop == "proxy" else fleet
    indices = []
    for batch in fleet.batches(script.loader):
        step = fleet.step_count + 1
        trainer.backward(script.compute_loss(script.model, batch))
        indices += batch[2].tolist()
        is_last = fleet.sync_gradients
        if is_last:
            script.edit_gradients()
        trainer.step()
        if fleet.step_count == step:
            script.end_step()
        if is_last:
            yield step, indices, fleet.step_count == step
            indices = []


def train_with_own_updates(script, fleet):
    """The whole body also runs for a failed step, and has to be undone."""
    for batch in fleet.batches(script.loader, local_batch=GLOBAL_BATCH, micro_batch=GLOBAL_BATCH):
        step = fleet.step_count + 1
        script.compute_loss(script.model, batch).backward()
        script.edit_gradients()
        for optimizer in script.optimizers:
            optimizer.step()
        script.model.zero_grad()
        script.end_step()
        yield step, batch[2].tolist(), fleet.step_count == step


def train_with_begin_step(script, fleet):
    source = fleet.source(script.loader)
    while step := fleet.begin_step(source):
        number = fleet.step_count + 1
        indices = []
        for batch in step.micro_batches:
            step.backward(script.compute_loss(script.model, batch))
            indices += batch[2].tolist()
        script.edit_gradients()
        is_committed = step.commit()
        if is_committed:
            script.end_step()
        yield number, indices, is_committed


# Each trains an epoch, and yields every attempt's step, its samples, and whether it was committed.
LOOPS = {
    "backward": train_with_backward,
    "proxy": train_with_backward,
    "plain": train_with_own_updates,
    "begin_step": train_with_begin_step,
}


def run_shoal_loop(case, world, trained, *, interrupt=None, **options):
    script = Script(case)
    policy = f"constant:{GLOBAL_BATCH}"
    with shoal.init(
        script.model, script.optimizers, world=world, batch_policy=policy, **options
    ) as fleet:
        script.register(fleet)
        for epoch in fleet.epochs(EPOCHS):
            script.start_epoch(epoch)
            for step, indices, is_committed in LOOPS[case.loop](script, fleet):
                # The peers of a worker that alone sees a step fail commit its samples.
                if is_committed or case.fault == "failed_step":
                    trained[step][world.number] = indices
                if is_committed and interrupt and fleet.step_count == case.fault_step:
                    interrupt(fleet)
            script.end_epoch(lambda tensors, measure: fleet.evaluate(tensors, measure)["loss"])
    return script.collect_result()


def drop_undone_step(shares, victim):
    """If only the killed worker had samples in its last step, the others undo and repeat that step.

    A step that was repeated without being undone still shows in the weights.
    """
    others = [index for worker, share in shares.items() if worker != victim for index in share]
    if shares.get(victim) == others:
        del shares[victim]


def train_shoal(case, directory):
    workers = case.workers
    at = case.fault_step
    events = {
        "kill": {"kills": {case.victim: at}},
        "leave": {"leaves": {case.victim: at}},
        "join": {"joins": {workers: at}},
        "replace": {"kills": {case.victim: at}, "joins": {workers: at + 2}},
        "resize": {
            "joins": {workers: at, workers + 1: at},
            "leaves": {case.victim: at + 2, workers: at + 3},
        },
        "failed_step": {"failures": {at: [case.victim]}},
    }.get(case.fault, {})
    trained = defaultdict(dict)
    options = {}
    if case.fault in ("stop", "crash"):

        def copy_run(fleet):
            """Keep the files that a crash of all workers just after a checkpoint would leave."""
            fleet.checkpoint()
            if fleet.is_primary:
                shutil.copytree(directory / "stop", directory / "crash")

        first = {"stop": shoal.Fleet.stop, "crash": copy_run}[case.fault]
        run_workers(
            workers,
            lambda world: run_shoal_loop(
                case, world, trained, interrupt=first, run_dir=directory / "stop"
            ),
        )
        if case.fault == "crash":
            trained = defaultdict(dict, {step: trained[step] for step in range(1, at + 1)})
        options = {"run_dir": directory / case.fault, "resume": True}
        workers = 1 + (case.victim + at) % 3
    results = run_workers(
        workers + len(events.get("joins", ())),
        lambda world: run_shoal_loop(case, world, trained, **options),
        script := ThreadScript(**events),
    )
    if case.fault in ("kill", "replace"):
        last = max((step for step in trained if case.victim in trained[step]), default=0)
        drop_undone_step(trained.get(last, {}), case.victim)
    steps = [sorted(itertools.chain(*trained[step].values())) for step in sorted(trained)]
    return survivors(results, script), steps
