"""Any optimizer that ``torch.save`` restores equals the plain loop through joins, idle steps and resumes."""

import enum
from collections import deque, namedtuple

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch.testing._internal.two_tensor import TwoTensor

import shoal
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.fleet.optim.optimizer import ManagedOptimizer
from tests.fleet.small_fleet import classes, classifier
from tests.support.threads import ThreadScript, run_workers

DATA = classes(25)  # an epoch's last step has one sample, which leaves a worker idle


class Phase(enum.Enum):
    EARLY = 1
    LATE = 2


torch.serialization.add_safe_globals([TwoTensor])


class Projector:
    def __init__(self, parameter):
        self.parameter = parameter
        self.total = torch.zeros_like(parameter)
        self.scales = np.ones(2)


class Unusual(torch.optim.Optimizer):
    """Every entry of its state affects the update."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05, "dtype": torch.float64, "squash": torch.tanh})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                if not state:
                    state["master"] = p.to(group["dtype"], copy=True)
                    state["count"] = torch.tensor(2**40)
                    state["recent"] = deque(maxlen=2)
                    state["projector"] = Projector(p)
                    state["pair"] = TwoTensor(torch.zeros_like(p), torch.ones_like(p))
                    state["noise"] = torch.Generator().manual_seed(0)
                    state["phase"] = Phase.EARLY
                    state["mode"] = "on"
                assert state["projector"].parameter is p and state["mode"] == "on"
                assert state["master"].dtype == group["dtype"]
                state["count"] += 1
                state["recent"].append(p.grad)  # without a copy
                state["projector"].total += p.grad
                state["pair"].a.add_(p.grad)
                state["projector"].scales *= 0.9
                update = sum(state["recent"]) + 0.1 * (state["projector"].total + state["pair"].a)
                update += 0.1 * torch.randn(p.shape, generator=state["noise"])
                rate = group["lr"] * state["projector"].scales[0] * state["phase"].value
                state["master"] -= rate * int(state["count"] % 3) * group["squash"](update)
                state["phase"] = Phase.LATE
                p.copy_(state["master"])


Moments = namedtuple("Moments", "mean squares")
Count = namedtuple("Count", "steps")


class Named(torch.optim.Optimizer):
    """Its state has named tuples, which torch's own ``load_state_dict`` cannot rebuild."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            first = Moments(torch.zeros_like(p), torch.ones_like(p, dtype=torch.float64))
            recent = self.state[p].setdefault("recent", deque([first], maxlen=2))
            steps = self.state[p].get("count", Count(0)).steps + 1
            assert recent.maxlen == 2 and recent[-1].squares.dtype == torch.float64
            recent.append(
                Moments(recent[-1].mean.lerp(p.grad, 0.5), recent[-1].squares + p.grad**2)
            )
            self.state[p]["count"] = Count(steps)
            p -= self.param_groups[0]["lr"] / steps * recent[0].mean / recent[-1].squares.float()


class Wrapper(torch.optim.Optimizer):
    """It shares the groups of another optimizer, and has neither hooks nor torch's layout."""

    def __init__(self, parameters):
        self.inner = torch.optim.Adam(parameters, lr=0.02)
        self.param_groups = self.inner.param_groups
        self.state = self.inner.state
        self.defaults = self.inner.defaults
        self.steps = 0

    def step(self):
        self.steps += 1
        if self.steps % 3:
            self.inner.step()

    def state_dict(self):
        return {"inner": self.inner.state_dict(), "steps": self.steps}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])
        self.steps = state["steps"]


class OmitsInner(torch.optim.Optimizer):
    """As in SAM, its ``state_dict`` lacks the moments of the optimizer that it wraps."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.02})
        self.inner = torch.optim.Adam(self.param_groups)

    def step(self):
        self.inner.step()


class OmitsOwn(Wrapper):
    """A Lookahead whose ``state_dict`` lacks its slow weights, with a plain dict for its hooks."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self._optimizer_step_pre_hooks = {}
        self.state = {p: {"slow": p.detach().clone()} for p in self.param_groups[0]["params"]}

    def step(self):
        super().step()
        for p, state in self.state.items():
            p.data.copy_(state["slow"].lerp_(p.data, 0.5))


def timm_optimizer(name):
    def make(parameters):
        from timm.optim import create_optimizer_v2

        return create_optimizer_v2(list(parameters), name, lr=0.02)

    return make


def fabric_optimizer(parameters):
    from lightning.fabric import Fabric

    fabric = Fabric(accelerator="cpu", devices=1)
    return fabric.setup_optimizers(torch.optim.SGD(parameters, lr=0.1, momentum=0.9))


def plain_run(make):
    model = classifier()
    optimizer = make(model.parameters())
    for _ in range(3):
        for x, y in zip(DATA[0].split(12), DATA[1].split(12), strict=True):
            model.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
        optimizer.param_groups[0]["lr"] *= 0.5
    return model.state_dict()


def fleet_run(make, *, stop_at=None, **options):
    model = classifier()
    optimizer = make(model.parameters())
    with shoal.init(model, optimizer, batch_policy="constant:12", **options) as fleet:
        fleet.register("model", model)  # makes no difference
        for _ in fleet.epochs(3):
            for x, y in fleet.batches(DATA, local_batch=12, shuffle=False):
                fleet.backward(F.cross_entropy(model(x), y))
                if fleet.step() and fleet.step_count == stop_at:
                    fleet.stop()
            optimizer.param_groups[0]["lr"] *= 0.5
    return model.state_dict()


@pytest.mark.parametrize(
    "make",
    [
        Unusual,
        Named,
        Wrapper,
        OmitsInner,
        OmitsOwn,
        pytest.param(timm_optimizer("lookahead_adam"), marks=pytest.mark.slow),
        pytest.param(timm_optimizer("adafactorbv"), marks=pytest.mark.slow),
        pytest.param(fabric_optimizer, marks=pytest.mark.slow),
    ],
)
@pytest.mark.fast_cases(2)
@pytest.mark.ci_cases("Named", "make1", "fabric_optimizer")
def test_joins_idle_steps_and_resumes_equal_the_plain_loop(make, tmp_path, caplog):
    expected = plain_run(make)
    fleet_run(make, run_dir=tmp_path, stop_at=4)
    resumed = fleet_run(make, run_dir=tmp_path, resume=True)
    torch.testing.assert_close(resumed, expected, rtol=0, atol=0)
    for found in run_workers(2, lambda w: fleet_run(make, world=w), ThreadScript(joins={1: 2})):
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)
    assert "differs between" not in caplog.text


@pytest.mark.slow
def test_state_follows_its_parameter_when_the_order_differs(tmp_path):
    def make(order):
        return lambda parameters: torch.optim.Adam(list(parameters)[::order], lr=0.02)

    expected = plain_run(make(1))
    fleet_run(make(1), run_dir=tmp_path, stop_at=4)
    torch.testing.assert_close(fleet_run(make(-1), run_dir=tmp_path, resume=True), expected)
    for found in run_workers(2, lambda w: fleet_run(make(1 - 2 * w.number), world=w)):
        torch.testing.assert_close(found, expected)


def test_a_resume_with_other_parameters_is_refused(tmp_path):
    fleet_run(lambda p: torch.optim.Adam(list(p)[:2]), run_dir=tmp_path, stop_at=1)
    with pytest.raises(shoal.UsageError, match=r"holds 2\.weight here, but not in the run's state"):
        fleet_run(lambda p: torch.optim.Adam(list(p)[2:]), run_dir=tmp_path, resume=True)


def test_the_old_state_is_freed_before_the_new_one_is_loaded():
    model = classifier()
    optimizer = torch.optim.Adam(model.parameters())
    model(DATA[0]).sum().backward()
    optimizer.step()
    managed = ManagedOptimizer(optimizer, list(model.parameters()))
    held = []
    optimizer.__setstate__ = lambda state: (
        held.append(len(optimizer.state)),
        vars(optimizer).update(state),
    )
    managed.load_state_dict(copy_to_host(managed.state_dict()), [])
    assert held == [0] and len(optimizer.state) == 4


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize(
    "keep", [lambda g: g, torch.Tensor.detach, torch.Tensor.numpy, lambda g: g[1:]]
)
@pytest.mark.fast_cases(2)
def test_a_kept_gradient_is_not_overwritten(keep, workers):
    def worker(world):
        model, kept, copies = classifier(), [], []
        with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), world=world) as fleet:
            for x, y in fleet.steps(classes(48), local_batch=4, micro_batch=2, max_steps=5):
                fleet.backward(F.cross_entropy(model(x), y))
                if fleet.sync_gradients:
                    kept.append(keep(model[0].bias.grad))
                    copies.append(keep(model[0].bias.grad.clone()))
                fleet.step()
        return kept, copies

    for kept, copies in run_workers(workers, worker):
        torch.testing.assert_close(kept, copies, rtol=0, atol=0)
        # Keeping a small gradient must not keep a bucket for every step.
        assert torch.as_tensor(kept[-2]).untyped_storage().nbytes() <= 32
