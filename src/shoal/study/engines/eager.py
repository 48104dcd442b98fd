"""Eager training with one module and ``torch.optim`` optimizer per trial.

This is the reference for the other engines and the fallback for models that they cannot train.
"""

from __future__ import annotations

import contextlib
import io
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from shoal.data.randomness import SampleRandomness, sample_seed
from shoal.study.engines.contract import SavedTrial, TunedWeights
from shoal.study.engines.optimizers import SLOTS, RowHyperparameters
from shoal.study.engines.parameter_stack import initial_tensors
from shoal.study.engines.task import EngineBase, Task, TrialProgress, has_diverged
from shoal.study.trials.curve_spec import OptimizerName
from shoal.study.trials.records import Trial

TORCH_SLOTS = {"momentum": "momentum_buffer", "mean": "exp_avg", "square": "exp_avg_sq"}
_STATE_DICT = "optimizer"
_PLANNED_STEPS = 256
_MODEL_STREAM = 2**63
RESIDENT_BYTES = 2**30
"""Memory for the trials of one search on the CPU. Further trials wait in temporary files."""


class _ResidentTrial(NamedTuple):
    """A trial in memory, and the bytes that it takes while it is paused."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    size: int


class EagerEngine(EngineBase):
    """Trains trials one after another."""

    name = "pool"

    def __init__(self, task: Task) -> None:
        super().__init__()
        self._task = task
        self._resident: dict[int, _ResidentTrial] = {}
        self._offloaded: dict[int, SavedTrial] = {}
        self._uses_rng: bool | None = None

    def admit(self, trial: Trial, saved: SavedTrial | None = None) -> None:
        self._register(trial, saved, self._task)
        self._build(trial.id, saved)

    def _build(self, number: int, saved: SavedTrial | None) -> None:
        task, progress = self._task, self._progress[number]
        trial = progress.trial
        model = task.workload.tuned(task.tuned_values(trial)).build(trial.seed)
        size = estimate_state_bytes(model, task.kind)
        room = get_resident_bytes(task.device) - size
        while self._resident and sum(other.size for other in self._resident.values()) > room:
            # Trials take turns, so the newest one is needed last.
            newest = next(reversed(self._resident))
            self._offloaded[newest] = _move_to_disk(self.save(newest))
            del self._resident[newest]
        model = model.to(task.device).train()
        if task.curve.stacked_kind:
            optimizer = create_torch_optimizer(task.kind, progress.settings, model)
        else:
            optimizer = task.curve.optimizer_at(trial.parameters).build(get_trained(model).items())
        if saved is not None:
            _restore(model, optimizer, saved, task)
        self._resident[number] = _ResidentTrial(model, optimizer, size)

    def _load(self, number: int) -> _ResidentTrial:
        if number in self._offloaded:
            self._build(number, self._offloaded[number])
            del self._offloaded[number]
        return self._resident[number]

    def advance(self, targets: Mapping[int, int]) -> None:
        for number, target in targets.items():
            progress = self._progress[number]
            if progress.step < target:
                progress.begin()
                while progress.step < target:
                    self._run(progress, min(target - progress.step, _PLANNED_STEPS))
                self._resident[number].optimizer.zero_grad(set_to_none=True)

    def _run(self, progress: TrialProgress, steps: int) -> None:
        train = self._train_on_tensors if self._task.is_stackable else self._train_on_batches
        held = self._load(progress.trial.id)
        losses: list[Tensor] = []
        try:
            for loss in train(held, progress, steps):
                losses.append(loss)
        except Exception:
            last = float(losses[-1]) if losses else progress.recent_loss
            first = float(losses[0]) if losses and progress.step == 0 else progress.first_loss
            if not has_diverged(get_weights(held.model).values(), first, last):
                raise
            losses += [torch.tensor(torch.nan, device=self._task.device)] * (steps - len(losses))
        progress.record(torch.stack(losses).tolist())

    def _train_on_tensors(
        self, held: _ResidentTrial, progress: TrialProgress, steps: int
    ) -> Iterator[Tensor]:
        task = self._task
        samples = torch.from_numpy(progress.order.take(progress.step, steps)).to(task.inputs.device)
        rates = progress.settings.lr(progress.step, steps).tolist()
        for step, (rows, rate) in enumerate(
            zip(samples.unbind(0), rates, strict=True), progress.step
        ):
            x, y = task.inputs.index_select(0, rows), task.targets.index_select(0, rows)
            held.optimizer.zero_grad(set_to_none=True)
            loss = self._loss(held.model, x, y, progress.trial.seed, step)
            loss.backward()
            apply_gradients(held.optimizer, rate, None)
            yield loss.detach()

    def _train_on_batches(
        self, held: _ResidentTrial, progress: TrialProgress, steps: int
    ) -> Iterator[Tensor]:
        task, trial = self._task, progress.trial
        workload = task.workload.tuned(task.tuned_values(trial))
        for step, rate in enumerate(progress.settings.lr(progress.step, steps), progress.step):
            (rows,) = progress.order.take(step, 1)
            epochs = (step * len(rows) + np.arange(len(rows))) // workload.samples("train")
            batches = workload.batches("train", rows, seed=trial.seed, epochs=epochs)
            with seed_step(trial.seed, step, task.device):
                loss, _ = workload.backward(held.model, batches)
            apply_gradients(held.optimizer, float(rate), trial.parameters.get("clip"))
            yield loss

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
        tuned = self._task.tuned_values(self._progress[trial].trial)
        return TunedWeights(get_weights(self._load(trial).model), tuned)

    def save(self, trial: int) -> SavedTrial:
        if trial in self._offloaded:
            return self._offloaded[trial]
        model, optimizer, _ = self._resident[trial]
        tensors = initial_tensors(model)
        if ":" in self._task.kind:
            # Another class may keep any values, also in its groups.
            torch.save(optimizer.state_dict(), file := io.BytesIO())
            tensors[_STATE_DICT] = torch.frombuffer(bytearray(file.getvalue()), dtype=torch.uint8)
            return self._progress[trial].saved(tensors)
        for name, parameter in model.named_parameters():
            if not self._task.is_stackable:
                state = optimizer.state.get(parameter, {})
                tensors |= {f"o/{k}/{name}": v for k, v in state.items() if v is not None}
                continue
            for slot in SLOTS[self._task.kind]:
                kept = optimizer.state[parameter].get(TORCH_SLOTS[slot])
                kept = torch.zeros_like(parameter) if kept is None else kept
                tensors[f"o/{slot}/{name}"] = kept
        return self._progress[trial].saved(tensors)

    def release(self, trial: int) -> None:
        del self._progress[trial]
        for held in (self._resident, self._offloaded):
            held.pop(trial, None)

    def portions(self, trials: Sequence[int]) -> Sequence[Sequence[int]]:
        return [[number] for number in trials]


def apply_gradients(optimizer: torch.optim.Optimizer, lr: float, clip: float | None) -> None:
    """Take one optimizer step, after clipping the gradient's norm to ``clip``."""
    for group in optimizer.param_groups:
        group["lr"] = lr * group.get("lr_factor", 1.0)
    if clip is not None:
        nn.utils.clip_grad_norm_([p for g in optimizer.param_groups for p in g["params"]], clip)
    optimizer.step()


@contextlib.contextmanager
def seed_step(seed: int, step: int, device: torch.device, worker: int = 0) -> Iterator[None]:
    """Seed the global generators for one step, and restore them afterwards."""
    seed = sample_seed(seed, step, worker, _MODEL_STREAM)
    is_cuda = device.type == "cuda"
    cuda = torch.random.fork_rng([device]) if is_cuda else contextlib.nullcontext()
    with cuda, SampleRandomness(seed, 0) as randomness:
        if is_cuda:
            torch.manual_seed(seed)
        randomness.at(0)
        yield


def get_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's parameters and buffers by name, without copying."""
    return {n: t.detach() for n, t in (*model.named_parameters(), *model.named_buffers())}


def get_trained(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return a model's trainable parameters by name."""
    return {name: p for name, p in model.named_parameters() if p.requires_grad}


def load_weights(model: nn.Module, weights: Mapping[str, Tensor]) -> nn.Module:
    """Copy in weights that are named as by :func:`get_weights`, and return the model."""
    for name, tensor in get_weights(model).items():
        tensor.copy_(weights[name])
    return model


def estimate_state_bytes(model: nn.Module, kind: OptimizerName) -> int:
    """Estimate the size of a paused trial. Optimizers without known slots count like AdamW."""
    trained = sum(p.nbytes for p in model.parameters() if p.requires_grad)
    slots = len(SLOTS.get(kind, SLOTS["adamw"]))
    return sum(t.nbytes for t in get_weights(model).values()) + slots * trained


def get_resident_bytes(device: torch.device) -> int:
    """Return how much memory the trials of one search may occupy."""
    if device.type == "cuda":
        return torch.cuda.get_device_properties(device).total_memory // 2
    return RESIDENT_BYTES


def _move_to_disk(saved: SavedTrial) -> SavedTrial:
    """Map the tensors from a deleted file, whose space is freed when they are."""
    with tempfile.NamedTemporaryFile(prefix="shoal-trial-") as file:
        try:
            torch.save(dict(saved.tensors), file.name)
        except RuntimeError as error:
            raise OSError(
                f"Cannot write a paused trial to {file.name}. Free some space or set TMPDIR."
            ) from error
        return replace(saved, tensors=torch.load(file.name, mmap=True, weights_only=True))


def _get_rng_states(devices: Sequence[torch.device]) -> list[Tensor]:
    return [torch.get_rng_state(), *map(torch.cuda.get_rng_state, devices)]


def create_torch_optimizer(
    kind: OptimizerName, settings: RowHyperparameters, model: nn.Module
) -> torch.optim.Optimizer:
    """Create the torch optimizer with fused kernels, which are also the fastest on CPUs."""
    parameters = [p for p in model.parameters() if p.requires_grad]
    fused = all(p.is_floating_point() for p in parameters)
    options: dict[str, Any] = {"lr": 1.0, "weight_decay": settings.weight_decay, "fused": fused}
    if kind == "adamw":
        return torch.optim.AdamW(parameters, betas=settings.betas, eps=settings.eps, **options)
    momentum = 0.0 if kind == "sgd" else settings.momentum
    nesterov = kind == "nesterov" and momentum > 0
    return torch.optim.SGD(parameters, momentum=momentum, nesterov=nesterov, **options)


@torch.no_grad()
def _restore(
    model: nn.Module, optimizer: torch.optim.Optimizer, saved: SavedTrial, task: Task
) -> None:
    kind = task.kind
    keys = {name.split("/")[1] for name in saved.tensors if name.startswith("o/")}
    for name, tensor in initial_tensors(model).items():
        tensor.copy_(saved.tensors[name])
    for name, parameter in model.named_parameters():
        if saved.step == 0 or not parameter.requires_grad:
            continue
        state = optimizer.state[parameter]
        if not task.is_stackable:
            for key in keys:
                if (value := saved.tensors.get(f"o/{key}/{name}")) is not None:
                    # Only fused optimizers keep their step count on the device.
                    is_on_cpu = key in ("step", "mu_product") and not task.curve.stacked_kind
                    state[key] = value.to("cpu" if is_on_cpu else parameter.device, copy=True)
            continue
        for slot in SLOTS[kind]:
            state[TORCH_SLOTS[slot]] = saved.tensors[f"o/{slot}/{name}"].to(
                parameter.device, copy=True
            )
        if kind == "adamw":
            state["step"] = torch.tensor(float(saved.step), device=parameter.device)
    if _STATE_DICT in saved.tensors:
        file = io.BytesIO(saved.tensors[_STATE_DICT].numpy().tobytes())
        optimizer.load_state_dict(torch.load(file, map_location="cpu", weights_only=True))
