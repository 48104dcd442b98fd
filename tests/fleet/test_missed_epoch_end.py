"""One worker sees a collective fail, and is healed by a peer that has run the code after it."""

import pytest
import torch

import shoal
from shoal.testing.threads import ThreadScript, run_workers

EPOCHS = 2
STEPS_PER_EPOCH = 2


def train(world, epoch_end):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1).double()
    data = torch.randn(4 * STEPS_PER_EPOCH, 2).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    shared, own, scores = {"count": 0}, {"count": 0}, []
    with shoal.init(model, optimizer, world=world, batch_policy="constant:4") as fleet:
        fleet.register("shared", shared)
        fleet.register("own", own, per_rank=True)
        fleet.register("scores", scores)
        for _ in fleet.epochs(EPOCHS):
            for x in fleet.batches(data, local_batch=2, shuffle=False):
                assert model.training
                fleet.backward(model(x).square().mean())
                fleet.step()
            for action in epoch_end.split():
                if action == "change":
                    model.weight.data.mul_(0.9)
                    scheduler.step()
                    shared["count"] += 1
                    own["count"] += 1
                elif action == "evaluate":
                    scores.append(fleet.evaluate(data, measure, local_batch=4)["mean"])
                elif action == "gather":
                    fleet.gather(0)
                else:
                    fleet.stop()
    return model.state_dict(), optimizer.param_groups[0]["lr"], shared, own, scores


def measure(model, x):
    assert not model.training
    return {"mean": (model(x).sum(), len(x))}


# The code after the batches, and the steps and other collectives of a run with it.
EPOCH_ENDS = {
    "change": 4,
    "change stop": 2,
    "evaluate change": 6,
    "change evaluate": 6,
    "change gather change evaluate change": 8,
}


@pytest.mark.parametrize(
    ("epoch_end", "failure"),
    [(code, failure) for code, count in EPOCH_ENDS.items() for failure in range(count)],
)
def test_the_code_after_the_batches_takes_effect_once(epoch_end, failure):
    script = ThreadScript(failures={failure: [0]})
    results = run_workers(2, lambda world: train(world, epoch_end), script)
    torch.testing.assert_close(results, [train(None, epoch_end)] * 2)
