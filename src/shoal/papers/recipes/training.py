"""Train and evaluate a workload on a fleet, with a recipe's settings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

from shoal._support.torch_internals import has_native_bf16
from shoal._support.user_code import wrap_user_errors
from shoal._support.worker_env import worker_env
from shoal.distributed.control.overrides import RunOverrides
from shoal.fleet.fleet import Fleet
from shoal.fleet.init import init
from shoal.fleet.step.batch_policy import Advised
from shoal.papers.recipes.config import Recipe
from shoal.papers.recipes.smoke_data import write_smoke_data
from shoal.scaling import registry as scaling_rules
from shoal.scaling import schedules
from shoal.study.trials.optimizer_spec import OptimizerSpec
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.metrics import MetricAccumulator, SetMetric, WeightedMean
from shoal.study.workloads.workload import Workload
from shoal.sync import registry as sync_rules

SMOKE_STEPS = 3
SMOKE_EVALUATION_SAMPLES = 4


@contextmanager
def open_workload(recipe: Recipe) -> Iterator[Workload]:
    """Build a recipe's workload. Generated smoke data lasts until the block ends."""
    parameters = dict(recipe.settings.get("workload_parameters", {}))
    with TemporaryDirectory(prefix="shoal-smoke-") if recipe.needs_data else nullcontext() as root:
        if root is not None:
            parameters |= write_smoke_data(parameters.get("dataset", ""), Path(root))
            print("Training on generated data, so the scores mean nothing.", flush=True)
        reference, inherited = recipe.settings["workload"], recipe.inherited_parameters
        yield load_workload(reference, parameters, base=recipe.base, optional=inherited)


def create_optimizer(
    model: nn.Module, base: Path | None = None, /, **table: Any
) -> torch.optim.Optimizer:
    """Create the optimizer of a recipe's table. A class's file is relative to ``base``."""
    return OptimizerSpec.from_table(table, base).build(model.named_parameters())


def create_fleet(recipe: Recipe, workload: Workload, model: nn.Module, **options: Any) -> Fleet:
    """Call :func:`shoal.init` with the recipe's settings and ``options``."""
    settings = recipe.settings
    keys = ("batch_policy", "batch_norm", "precision", "device", "trigger", "seed")
    given: dict[str, Any] = {"seed": 0} | {key: settings[key] for key in keys if key in settings}
    if "scaling" in settings:
        given["scaling"] = scaling_rules.by_name(**settings["scaling"])
    if "rule" in settings:
        rule = dict(settings["rule"])
        if rule.get("name") == "leader":
            rule.setdefault("output", settings.get("evaluate_model"))
        given["sync"] = sync_rules.by_name(**rule)
    if "schedule" in settings:
        with wrap_user_errors("The schedule"):
            schedule = schedules.from_table(
                settings["schedule"],
                epoch_samples=workload.samples("train"),
                step_samples=settings.get("scaling", {}).get("reference_batch") or None,
            )
        # A smoke run would end inside the warm-up.
        given["schedule"] = None if recipe.is_smoke else schedule
    return init(
        model, create_optimizer(model, recipe.base, **settings["optimizer"]), **given | options
    )


def train(recipe: Recipe, workload: Workload, model: nn.Module, **options: Any) -> dict[str, float]:
    """Train ``model`` as one worker and return its last validation scores.

    Args:
        options: Further arguments for :func:`shoal.init`.
    """
    settings = recipe.settings
    has_rule = "rule" in settings
    if RunOverrides.from_environment().sync is not None:
        # The recipe has chosen the model to evaluate for its own rule.
        settings = {key: value for key, value in settings.items() if key != "evaluate_model"}
        has_rule = True
    data, collate = select_data(workload, "train")
    local_batch = settings["local_batch"]
    micro_batch = settings.get("micro_batch", workload.micro_batch)
    loading = {key: settings[key] for key in ("num_workers", "drop_last") if key in settings} | {
        "collate": collate,
        "local_batch": local_batch,
        "micro_batch": micro_batch and min(micro_batch, local_batch),
    }

    def report(split: str) -> dict[str, float]:
        scores = evaluate(
            fleet,
            workload,
            split,
            limit=SMOKE_EVALUATION_SAMPLES if recipe.is_smoke else None,
            device=next(model.parameters()).device,
            local_batch=micro_batch or local_batch,
            which=settings.get("evaluate_model"),
        )
        if fleet.is_primary:
            values = ", ".join(f"{split}/{name} {value:.4g}" for name, value in scores.items())
            print(f"step {fleet.step_count}: {values}", flush=True)
        return scores

    def validate_periodically(batches: Iterable[Any]) -> Iterator[Any]:
        every = settings.get("evaluate_every")
        for batch in batches:
            before = fleet.step_count
            yield batch
            if every and fleet.step_count > before and fleet.step_count % every == 0:
                report("val")

    with create_fleet(recipe, workload, model.train(), **options) as fleet:
        clip = settings["optimizer"].get("clip")
        if cpu_bf16 := uses_cpu_bf16(recipe) and next(model.parameters()).is_cpu:
            print("Training in bf16. Turn that off with --set cpu_bf16=false.", flush=True)
        run = partial(train_batches, fleet, workload, model, clip, cpu_bf16=cpu_bf16)
        scores = None
        if steps := SMOKE_STEPS if recipe.is_smoke else settings.get("max_steps"):
            batches = fleet.steps(data, max_steps=steps, **loading)
            if factor := settings.get("stop_at_predicted"):
                batches = _PredictedProgress(fleet, factor).watch(batches)
            run(validate_periodically(batches))
        else:
            for epoch in fleet.epochs(settings["epochs"]):
                run(validate_periodically(fleet.batches(data, **loading)))
                # Replicas that differ have their final output model only after the loop.
                is_deferred = has_rule and epoch + 1 == settings["epochs"]
                scores = None if is_deferred else report("val")
        scores = scores or report("val")
        if workload.test is not None:
            report("test")
        run_dir = options.get("run_dir") or worker_env.run_dir
        if run_dir and "evaluate_model" in settings:
            # The fleet has saved the rule's default model.
            fleet.save(Path(run_dir, "model.safetensors"), which=settings["evaluate_model"])
        return scores


class _PredictedProgress:
    """Stop a run at a multiple of its predicted length. A step at global batch B counts 1 / S(B)."""

    def __init__(self, fleet: Fleet, factor: float) -> None:
        assert isinstance(fleet.batch_policy, Advised)
        self._fleet, self._factor, self._advice = fleet, factor, fleet.batch_policy.advice
        self._state: dict[str, Any] = {"done": 0.0, "steps": 0, "samples": 0}
        fleet.register("predicted_progress", self)

    def state_dict(self) -> dict[str, Any]:
        return dict(self._state)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._state = dict(state_dict)
        self._stop_if_done()

    def watch(self, batches: Iterable[Any]) -> Iterator[Any]:
        for batch in batches:
            yield batch
            self._update()

    def _update(self) -> None:
        steps, samples = self._fleet.step_count, self._fleet.samples_seen
        state = self._state
        if new := steps - state["steps"]:
            state["done"] += new / self._advice.predict_steps((samples - state["samples"]) // new)
            state.update(steps=steps, samples=samples)
        self._stop_if_done()

    def _stop_if_done(self) -> None:
        if self._state["done"] >= self._factor:
            self._fleet.stop()


def uses_cpu_bf16(recipe: Recipe) -> bool:
    """Return whether this worker trains in bf16, which is slower than float32 if it is emulated.

    The answer depends on the processor, so this is not the fleet's ``precision``, on which all
    workers must agree.
    """
    is_wanted = recipe.settings.get("cpu_bf16", False) and "precision" not in recipe.settings
    return is_wanted and has_native_bf16()


def train_batches(
    fleet: Fleet,
    workload: Workload,
    model: nn.Module,
    clip: float | None,
    batches: Iterable[Any],
    *,
    cpu_bf16: bool = False,
) -> None:
    """Run the training loop over a fleet's micro-batches."""
    for batch in batches:
        with torch.autocast("cpu", torch.bfloat16, enabled=cpu_bf16):
            loss, weight = workload.batch_loss(model, batch)
        fleet.backward(loss, weight=weight if workload.loss_weight else None)
        if clip is not None:
            fleet.clip_grad_norm_(clip)
        fleet.step()


def select_data(workload: Workload, split: str, *, by_sample: bool = False) -> tuple[Any, Any]:
    """Return a split and its collate function. Tensors are faster to index a batch at a time."""
    data = workload.dataset(split)
    if not isinstance(data, tuple):
        return data, workload.collate_fn
    if workload.collate or by_sample:
        return TensorDataset(*data), workload.collate or torch.utils.data.default_collate
    return data, None


def evaluate(
    fleet: Fleet,
    workload: Workload,
    split: str,
    *,
    device: torch.device,
    limit: int | None = None,
    **options: Any,
) -> dict[str, float]:
    """Compute the workload's metrics with all workers, on at most ``limit`` samples."""
    data, collate = select_data(workload, split, by_sample=True)
    if limit is not None:
        data = Subset(data, workload.spread_rows(split, limit).tolist())
    whole = {name: m for name, m in workload.metrics.items() if isinstance(m, SetMetric)}
    merged = {n: _clone(m).to(device) for n, m in whole.items() if hasattr(m.metric, "add_state")}
    gathered = {name: metric for name, metric in whole.items() if name not in merged}

    def prepare(name: str, *pair: Any) -> tuple[Any, ...]:
        function = whole[name].prepare
        return function(*pair) if function else pair

    def update(model: nn.Module, batch: Any) -> dict[str, Any]:
        output, target = workload.predict(model, batch)
        sums = {}
        for name, metric in workload.metrics.items():
            if name in merged:
                merged[name].update(*prepare(name, output, target))
            elif isinstance(metric, WeightedMean):
                weight = float(metric.weight(target))
                sums[name] = (weight and float(metric.function(output, target)) * weight, weight)
            elif name not in gathered:
                values = metric(output, target)
                sums[name] = (values.double().sum(), len(values))
        return sums

    def collect(model: nn.Module, sized: Any) -> list[Any]:
        # Fleet.predict expects a row per sample, so the first row carries the whole batch.
        pair = workload.predict(model, sized[0])
        return [{name: prepare(name, *pair) for name in gathered}] + [None] * (sized[1] - 1)

    scores = fleet.evaluate(
        data, update, metrics=merged or None, collate=collate, name=split, **options
    )
    if gathered:
        rows = fleet.predict(data, collect, collate=lambda s: (collate(s), len(s)), **options)
        for name, metric in gathered.items():
            accumulator = MetricAccumulator(
                {name: SetMetric(metric.metric, lambda a, _: a, metric.value)}
            )
            for row in filter(None, rows):
                accumulator.update(row[name], None)
            scores |= accumulator.compute()
    return scores


def _clone(metric: SetMetric) -> Any:
    """Copy a torchmetrics object, so that it computes the value that the run should record."""
    clone, value = metric.metric.clone(), metric.value
    if value is not None:
        compute = clone.compute
        clone.compute = lambda: value(compute())
    return clone
