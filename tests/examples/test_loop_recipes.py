"""The guides' recipes for other kinds of loop, against plain loops over the global batch."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss, softplus
from torch.utils.data import DataLoader, TensorDataset

import shoal
from tests.examples.test_guides import find_blocks, make_context, run_example, select_side
from tests.support.threads import ThreadScript, run_workers
from tests.survivors import survivors

X, Y = torch.randn(2, 16, 3, generator=torch.Generator().manual_seed(0))
LOADER = DataLoader(TensorDataset(X, Y), batch_size=2)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def update(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def check_recipe(word, build, train_plain, script=None):
    (code,) = [block for block in find_blocks("docs/loops.md", "python") if word in block]

    def worker(world):
        class Shoal:
            def init(*arguments, **options):
                return shoal.init(*arguments, world=world, **options)

        return run_example(code, torch=torch, shoal=Shoal, **build())

    train_plain(**(plain := build()))
    results = survivors(run_workers(2, worker, script), script)
    for name in [name for name, value in plain.items() if isinstance(value, nn.Module)]:
        for result in results:
            torch.testing.assert_close(result[name].state_dict(), plain[name].state_dict())


def test_gan():
    def build():
        torch.manual_seed(0)
        critic, generator = nn.Linear(3, 1), nn.Linear(3, 3)
        return {
            "discriminator": critic,
            "generator": generator,
            "discriminator_optimizer": sgd(critic),
            "generator_optimizer": sgd(generator),
            "discriminator_loss": lambda x, z: (softplus(-critic(x)) + softplus(critic(z))).mean(),
            "generator_loss": lambda z: softplus(-critic(z)).mean(),
            "loader": LOADER,
        }

    def train_plain(generator, discriminator_loss, generator_loss, **names):
        for real, noise in zip(X.split(4), Y.split(4), strict=True):
            fake = generator(noise)
            update(names["discriminator_optimizer"], discriminator_loss(real, fake.detach()))
            update(names["generator_optimizer"], generator_loss(fake))

    check_recipe("generator_optimizer", build, train_plain)


def test_sam():
    def build():
        torch.manual_seed(0)
        model = nn.Linear(3, 3)
        return {"model": model, "optimizer": sgd(model), "loss_fn": mse_loss, "loader": LOADER}

    def train_plain(model, optimizer, **_):
        """Move the weights to each worker's worst neighbor and back, as the paper does."""
        for step in zip(X.view(4, 2, 2, 3), Y.view(4, 2, 2, 3), strict=True):
            optimizer.zero_grad()
            for x, y in zip(*step, strict=True):
                weights = nn.utils.parameters_to_vector(model.parameters()).detach()
                gradients = torch.autograd.grad(mse_loss(model(x), y), list(model.parameters()))
                ascent = nn.utils.parameters_to_vector(gradients)
                shifted = weights + 0.05 * ascent / ascent.norm()
                nn.utils.vector_to_parameters(shifted, model.parameters())
                (mse_loss(model(x), y) / 2).backward()
                nn.utils.vector_to_parameters(weights, model.parameters())
            optimizer.step()

    check_recipe("shifted", build, train_plain)


class Recurrent(nn.RNNCell):
    def forward(self, x, hidden):
        hidden = super().forward(x, hidden)
        return hidden, hidden


@pytest.mark.parametrize("script", [None, ThreadScript(joins={1: 2}), ThreadScript(kills={0: 2})])
@pytest.mark.fast_cases(1)
def test_truncated_backpropagation_through_time(script):
    def build():
        torch.manual_seed(0)
        model = Recurrent(3, 3)
        sizes = {"columns": 4, "hidden_size": 3, "chunks": (X, Y, torch.arange(16) % 4)}
        return {"model": model, "optimizer": sgd(model), "loss_fn": mse_loss, **sizes}

    def train_plain(model, optimizer, **_):
        hidden = torch.zeros(4, 3)
        for x, y in zip(X.split(4), Y.split(4), strict=True):
            output, hidden = model(x, hidden.detach())
            update(optimizer, mse_loss(output, y))

    check_recipe("hidden_size", build, train_plain, script)


def test_the_ported_ddp_loop_trains():
    (diff,) = [each for each in find_blocks("docs/porting.md", "diff") if "dist.all_reduce" in each]
    trained = run_example(select_side(diff, "+"), dist=dist, **make_context())["model"].module
    assert not torch.equal(trained.weight, make_context()["model"].weight)
    assert not dist.is_initialized()
