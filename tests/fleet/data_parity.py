"""Train on the same data with shoal and with a plain loop. A step has 3 batches."""

from itertools import islice

import torch

import shoal
from tests.support.threads import Ended, ThreadScript, run_workers

EPOCHS = 3
SCENARIOS = ["alone", "kill_and_join", "resume", "leader", "leader_resume"]


def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def losses(model, batch):
    ids = (batch["id"] if isinstance(batch, dict) else batch).double()
    return (model(torch.stack([ids.sin(), ids.cos(), ids % 2], 1))[:, 0] - ids % 3).square()


def train_plain(loader, limit_steps=None):
    (model, optimizer), steps, samples = build(), 0, 0
    for epoch in range(EPOCHS):
        for part in (loader.sampler, loader.batch_sampler, loader.dataset):
            if hasattr(part, "set_epoch"):
                part.set_epoch(epoch)
        batches = islice(loader, limit_steps and 3 * limit_steps)
        while step := list(islice(batches, 3)):
            each = torch.cat([losses(model, batch) for batch in step])
            optimizer.zero_grad()
            each.mean().backward()
            optimizer.step()
            steps, samples = steps + 1, samples + len(each)
    return model.state_dict(), steps, samples


def train(data, options=None, *, stop_at=None, batch=4, **init):
    model, optimizer = build()
    with shoal.init(model, optimizer, batch_policy=shoal.Constant(3 * batch), **init) as fleet:
        for _ in fleet.epochs(EPOCHS):
            for ids in fleet.batches(data, **(options or {})):
                fleet.backward(losses(model, ids).mean())
                if fleet.step() and fleet.step_count == stop_at:
                    fleet.stop()
    return model.state_dict(), fleet.step_count, fleet.samples_seen


def check_parity(make_loader, scenario, run_dir, *, batch=4, **options):
    expected = train_plain(make_loader(), options.get("limit_steps"))
    per_epoch = expected[1] // EPOCHS
    init = {"batch": batch}
    if "leader" in scenario:
        init["sync"] = shoal.sync.Leader(sync_every=2, pull=0.1)
    if "resume" in scenario:
        init |= {"run_dir": run_dir, "resume": True}
        for step in (per_epoch, 2 * per_epoch - 1):
            train(make_loader(), options, stop_at=step, **init)
    if scenario == "kill_and_join":
        script = ThreadScript(kills={0: 1}, joins={2: 2 * per_epoch})
        killed, *results = run_workers(
            3, lambda world: train(make_loader(), options, world=world, **init), script
        )
        assert killed == Ended("killed")
    else:
        results = [train(make_loader(), options, **init)]
    for result in results:
        torch.testing.assert_close(result, expected)


def collect(data, *, epochs=1, init=None, **options):
    """Return the batches that one worker trains."""
    (model, optimizer), seen = build(), []
    with shoal.init(model, optimizer, **(init or {})) as fleet:
        for _ in fleet.epochs(epochs):
            for batch in fleet.batches(data, **options):
                seen.append(batch.tolist())
                fleet.backward(losses(model, batch).mean())
                fleet.step()
    return seen
