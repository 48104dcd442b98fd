"""Eager training with one module and ``torch.optim`` optimizer per trial.

This is the reference for the other engines and the fallback for models that they cannot train.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor, nn

from shoal.engines.contract import SavedTrial
from shoal.engines.optimizers import SLOTS, RowHyperparameters
from shoal.engines.task import Task
from shoal.engines.trial_progress import EngineBase, TrialProgress, has_diverged
from shoal.trials.curve_spec import OptimizerName
from shoal.trials.records import Trial

TORCH_SLOTS = {"momentum": "momentum_buffer", "mean": "exp_avg", "square": "exp_avg_sq"}
_PLANNED_STEPS = 256


class EagerEngine(EngineBase):
    """Trains trials one after another."""

    name = "pool"

    def __init__(self, task: Task) -> None:
        super().__init__()
        self._task = task
        self._models: dict[int, nn.Module] = {}
        self._optimizers: dict[int, torch.optim.Optimizer] = {}
        self._uses_rng: bool | None = None

    def admit(self, trial: Trial, saved: SavedTrial | None = None) -> None:
        progress = self._register(trial, saved, self._task)
        model = self._task.initial(trial.seed)
        optimizer = create_torch_optimizer(self._task.kind, progress.settings, model)
        if saved is not None:
            _restore(model, optimizer, saved, self._task.kind)
        self._models[trial.id], self._optimizers[trial.id] = model, optimizer

    def advance(self, targets: Mapping[int, int]) -> None:
        for number, target in targets.items():
            progress = self._progress[number]
            if progress.step < target:
                progress.begin()
                while progress.step < target:
                    self._run(progress, min(target - progress.step, _PLANNED_STEPS))

    def _run(self, progress: TrialProgress, steps: int) -> None:
        task, number = self._task, progress.trial.id
        model, optimizer = self._models[number], self._optimizers[number]
        samples = torch.from_numpy(progress.order.take(progress.step, steps)).to(task.inputs.device)
        rates = progress.settings.lr(progress.step, steps).tolist()
        losses: list[Tensor] = []
        for step, (rows, rate) in enumerate(
            zip(samples.unbind(0), rates, strict=True), progress.step
        ):
            x, y = task.inputs.index_select(0, rows), task.targets.index_select(0, rows)
            try:
                forward = partial(self._loss, model, x, y, progress.trial.seed, step)
                losses.append(train_step(optimizer, rate, forward))
            except Exception:
                last = float(losses[-1]) if losses else progress.recent_loss
                first = float(losses[0]) if losses and progress.step == 0 else progress.first_loss
                if not has_diverged(self.weights(number).values(), first, last):
                    raise
                losses += [torch.tensor(torch.nan, device=x.device)] * (steps - len(losses))
                break
        progress.record(torch.stack(losses).tolist())

    def _loss(self, model: nn.Module, x: Tensor, y: Tensor, seed: int, step: int) -> Tensor:
        """Compute the loss. Models that use randomness are seeded from the trial's seed and step."""
        devices = [x.device] if x.device.type == "cuda" else []
        if self._uses_rng is None:
            with torch.random.fork_rng(devices), torch.no_grad():
                before = _get_rng_states(devices)
                copies = {name: b.clone() for name, b in model.named_buffers()}
                torch.func.functional_call(model, copies, (x,))
                self._uses_rng = not all(map(torch.equal, before, _get_rng_states(devices)))
        if not self._uses_rng:
            return self._task.mean_loss(model(x), y)
        with torch.random.fork_rng(devices):
            torch.manual_seed((seed * 0x9E3779B97F4A7C15 + step) % 2**63)
            return self._task.mean_loss(model(x), y)

    def weights(self, trial: int) -> Mapping[str, Tensor]:
        model = self._models[trial]
        return {n: t.detach() for n, t in (*model.named_parameters(), *model.named_buffers())}

    def save(self, trial: int) -> SavedTrial:
        model, optimizer = self._models[trial], self._optimizers[trial]
        tensors = {f"p/{n}": p.detach() for n, p in model.named_parameters()}
        tensors |= {f"b/{n}": b for n, b in model.named_buffers()}
        for name, parameter in model.named_parameters():
            for slot in SLOTS[self._task.kind]:
                kept = optimizer.state[parameter].get(TORCH_SLOTS[slot])
                kept = torch.zeros_like(parameter) if kept is None else kept
                tensors[f"o/{slot}/{name}"] = kept
        return self._progress[trial].saved(tensors)

    def release(self, trial: int) -> None:
        del self._progress[trial], self._models[trial], self._optimizers[trial]

    def portions(self, trials: Sequence[int]) -> Sequence[Sequence[int]]:
        return [[number] for number in trials]


def train_step(
    optimizer: torch.optim.Optimizer,
    lr: float,
    forward: Callable[[], Tensor],
    edit_gradients: Callable[[], None] | None = None,
) -> Tensor:
    """Take one optimizer step on the loss that ``forward`` returns, and return that loss."""
    for group in optimizer.param_groups:
        group["lr"] = lr
    optimizer.zero_grad(set_to_none=True)
    loss = forward()
    loss.backward()
    if edit_gradients is not None:
        edit_gradients()
    optimizer.step()
    return loss.detach()


def _get_rng_states(devices: Sequence[torch.device]) -> list[Tensor]:
    return [torch.get_rng_state(), *map(torch.cuda.get_rng_state, devices)]


def create_torch_optimizer(
    kind: OptimizerName, settings: RowHyperparameters, model: nn.Module
) -> torch.optim.Optimizer:
    """Create the torch optimizer with fused kernels, which are also the fastest on CPUs."""
    parameters = [p for p in model.parameters() if p.requires_grad]
    fused = all(p.is_floating_point() for p in parameters)
    if kind == "adamw":
        return torch.optim.AdamW(
            parameters,
            lr=1.0,
            betas=settings.betas,
            eps=settings.eps,
            weight_decay=settings.weight_decay,
            fused=fused,
        )
    momentum = 0.0 if kind == "sgd" else settings.momentum
    return torch.optim.SGD(
        parameters,
        lr=1.0,
        momentum=momentum,
        weight_decay=settings.weight_decay,
        nesterov=kind == "nesterov" and momentum > 0,
        fused=fused,
    )


@torch.no_grad()
def _restore(
    model: nn.Module, optimizer: torch.optim.Optimizer, saved: SavedTrial, kind: OptimizerName
) -> None:
    for name, parameter in model.named_parameters():
        parameter.copy_(saved.tensors[f"p/{name}"])
        if saved.step == 0 or not parameter.requires_grad:
            continue
        state = optimizer.state[parameter]
        for slot in SLOTS[kind]:
            state[TORCH_SLOTS[slot]] = saved.tensors[f"o/{slot}/{name}"].to(
                parameter.device, copy=True
            )
        if kind == "adamw":
            state["step"] = torch.tensor(float(saved.step), device=parameter.device)
    for name, buffer in model.named_buffers():
        buffer.copy_(saved.tensors[f"b/{name}"])
