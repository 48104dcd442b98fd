"""Estimate the critical batch size from short branches of a run, without a study."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from shoal._support.journal import read
from shoal.distributed.control.overrides import RunOverrides
from shoal.distributed.single import SingleWorld
from shoal.errors import DivergedError, UsageError
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.fleet.init import init
from shoal.fleet.optim.optimizer import ManagedOptimizer
from shoal.fleet.state.weights import load_model_state
from shoal.launcher.worker import module_main
from shoal.papers.recipes.config import WORKER_SCRIPT, Recipe, parse_command
from shoal.papers.recipes.training import (
    create_optimizer,
    open_workload,
    select_data,
    train_batches,
)
from shoal.report.tables import Column, Table
from shoal.scaling.schedules import linear_decay
from shoal.study.advise.advice import format_number, format_verdict
from shoal.study.advise.steps import InconclusiveStudyError
from shoal.study.rate_search import search_rate
from shoal.study.scripts.originals import undoing_writes
from shoal.study.scripts.process import BranchStart, TrialRequest, TrialServer
from shoal.study.studied_script import ScriptCommand
from shoal.study.workloads.workload import Workload

_MIN_STEPS = 4
_MIN_BATCH = 2  # BatchNorm needs two samples.
_LOSS_SAMPLES = 2048
_MOST_RATES = 12
_SPARE_STEPS = 1000
_RUN_SHARE = 1 / 4  # A branch's default length
_MOST_BRANCHES = 24  # The default limit, which allows about six batch sizes
_FEWEST_BRANCHES = 9  # The reference's half-length branches fit, even at _MOST_RATES.


class _SampleLimitError(Exception):
    """The next branch would exceed the limit."""


@dataclass(frozen=True)
class Branch:
    """A short run from the checkpoint, with its peak learning rate and final training loss."""

    global_batch: int
    steps: int
    lr: float
    loss: float


@dataclass(frozen=True, kw_only=True)
class BatchSearch:
    """The largest ``global_batch`` that keeps up with ``reference``, and each size's best branch.

    ``is_limited`` says that ``announced_samples``, the limit on ``trained_samples``, ended the search.
    """

    global_batch: int
    is_lower_bound: bool
    reference: Branch
    branches: list[Branch]
    trained_samples: int
    announced_samples: float
    is_limited: bool


@dataclass(frozen=True, kw_only=True)
class ProbeResult(BatchSearch):
    """A search from the checkpoint at ``step``, whose loss is ``initial_loss``."""

    step: int
    initial_loss: float
    local_batch: int
    workers: int


def search_batches(
    train: Callable[[int, int, float], float],
    *,
    global_batch: int,
    lr: float,
    samples: int,
    max_batch: int,
    initial_loss: float,
    limit_samples: float = math.inf,
    loss_samples: int = 0,
) -> BatchSearch:
    """Double the batch until it no longer keeps up. ``train`` maps (batch, steps, lr) to a loss.

    A batch keeps up if ``samples`` bring it to the loss that a reference batch B0 reaches with half
    as many. With E(B) = E_min (1 + B / B_crit) that holds up to B_crit + 2 B0, so B0 is halved
    until the answer is at least 4 B0 or the reference stops improving.

    Source: Merrill et al. 2025 (arXiv 2505.23971) measure the critical batch size by branching.

    Deviates: The tolerance is in samples, and the learning rate is tuned for each batch size.

    Args:
        limit_samples: No branch starts that would exceed it. It must allow ``_FEWEST_BRANCHES``.
        loss_samples: Those that are trained to measure a loss, as they were for ``initial_loss``.

    Raises:
        InconclusiveStudyError: The reference does not lower the loss.
    """
    costs = [loss_samples]

    @cache
    def run(batch: int, steps: int, rate: float) -> Branch:
        cost = batch * steps + loss_samples
        if sum(costs) + cost > limit_samples:
            raise _SampleLimitError
        costs.append(cost)
        loss = train(batch, steps, rate)
        return Branch(batch, steps, rate, loss if math.isfinite(loss) else math.inf)

    def tune(batch: int, length: float, rate: float) -> Branch:
        def score(trial_rate: float) -> float:
            # Diverged branches have arbitrary losses, so only a smaller rate can help them.
            loss = run(batch, steps, trial_rate).loss
            return loss if loss < initial_loss else math.inf

        steps = round(length / batch)
        return run(batch, steps, next(iter(search_rate(score, rate, most=_MOST_RATES))))

    reference = tune(global_batch, samples / 2, lr)
    if reference.loss >= initial_loss - 0.01 * abs(initial_loss):
        raise InconclusiveStudyError(
            f"No branch lowered the training loss of {initial_loss:.4g} by 1%. Probe a run that has not "
            f"converged, or pass --probe-samples {4 * samples}."
        )
    branches: dict[int, Branch] = {}
    last, is_lower_bound = reference, True
    is_limited = False
    try:
        while True:
            last, is_lower_bound = reference, True
            while is_lower_bound and 2 * last.global_batch <= min(max_batch, samples / _MIN_STEPS):
                batch = 2 * last.global_batch
                if batch not in branches:
                    branches[batch] = tune(batch, samples, last.lr)
                if is_lower_bound := branches[batch].loss <= reference.loss:
                    last = branches[batch]
            smaller = reference.global_batch // 2
            if last.global_batch >= 4 * reference.global_batch or smaller < _MIN_BATCH:
                break
            candidate = tune(smaller, samples / 2, reference.lr)
            if candidate.loss >= reference.loss:
                break
            reference = candidate
    except _SampleLimitError:
        is_limited = True
    return BatchSearch(
        global_batch=last.global_batch,
        is_lower_bound=is_lower_bound,
        reference=reference,
        branches=[branches[batch] for batch in sorted(branches)],
        trained_samples=sum(costs),
        announced_samples=limit_samples,
        is_limited=is_limited,
    )


class BranchTrainer:
    """Trains copies of a checkpoint's model and optimizer in this process, and writes nothing."""

    def __init__(self, recipe: Recipe, workload: Workload, state: Mapping[str, Any]) -> None:
        self._settings = recipe.settings
        self._base = recipe.base
        self._workload = workload
        self._state = state

    def train(self, global_batch: int, steps: int, lr: float) -> float:
        """Return the loss on fixed training samples after ``steps`` steps, which may be 0."""
        settings, workload, state = self._settings, self._workload, self._state
        seed, samples = state["progress"]["seed"], global_batch * steps
        model = workload.build(seed).train()
        optimizer = create_optimizer(model, self._base, **settings["optimizer"])
        try:
            load_model_state(model, state["model"], state.get("model_metadata"))
            if optimizer.defaults.keys() - state["optimizer"]["param_groups"][0].keys():
                raise ValueError(f"it has the optimizer {state['optimizer_kind'].split()[0]}")
            with closing(ManagedOptimizer(optimizer, list(model.parameters()))) as managed:
                managed.load_state_dict(copy.deepcopy(state["optimizer"]), [])
        except (RuntimeError, ValueError) as error:
            raise UsageError(
                f"The checkpoint does not fit the recipe ({' '.join(str(error).split())}). Pass the "
                "run's original recipe with --recipe."
            ) from error
        for group in optimizer.param_groups:
            group["lr"] = lr * group.get("lr_factor", 1.0)
        data, collate = select_data(workload, "train")
        micro_batch = settings.get("micro_batch", workload.micro_batch) or global_batch
        with init(
            model,
            optimizer,
            # Without the decay, a larger batch would gain from its lower noise alone.
            schedule=linear_decay(samples // 8, samples) if steps else None,
            seed=seed + 1,
            world=SingleWorld(),
            **{
                key: settings[key]
                for key in ("batch_norm", "precision", "device")
                if key in settings
            },
        ) as fleet:
            if steps:
                batches = fleet.steps(
                    data,
                    max_steps=steps,
                    collate=collate,
                    local_batch=global_batch,
                    micro_batch=min(micro_batch, settings["local_batch"], global_batch),
                    drop_last=True,
                    num_workers=settings.get("num_workers", 0),
                )
                train_batches(fleet, workload, model, settings["optimizer"].get("clip"), batches)
            rows = workload.spread_rows("train", _LOSS_SAMPLES)
            return workload.mean_loss(model.eval(), "train", rows)


def _find_recipe(run: Path, command: Sequence[str], reference: str | None) -> Recipe | None:
    """Return the recipe to branch with, or None for the run's own script."""
    if len(command) > 2 and Path(command[1]).parts[-2:] == WORKER_SCRIPT.parts[-2:]:
        try:
            return parse_command(reference or command[2], command[3:])
        except UsageError as error:
            raise UsageError(
                f"{error} Probe from the directory where the run started, or pass --recipe FILE."
            ) from error
    if reference is None and len(command) < 2:
        raise UsageError(
            f"{run} was not started by `shoal run`, so its script is unknown. Start it that way, or "
            "describe its workload and optimizer in a recipe and pass --recipe FILE."
        )
    return None if reference is None else parse_command(reference)


def choose_branch_samples(global_batch: int, run_steps: int, limit_samples: float) -> int:
    """Take a share of the run, within 128 to 1,024 steps, or less if a search would exceed the limit."""
    steps = 2 ** round(math.log2(min(max(_RUN_SHARE * run_steps, 128), 1024)))
    while steps > 2 * _MIN_STEPS and _MOST_BRANCHES * steps * global_batch > limit_samples:
        steps //= 2
    return steps * global_batch


def _announce_limit(
    branch_samples: int, run_samples: int, max_trainings: float | None, log: Callable[[str], object]
) -> int:
    """Return the samples that all branches may train."""
    least = math.ceil(100 * _FEWEST_BRANCHES * branch_samples / run_samples) / 100
    if max_trainings and max_trainings < least:
        raise UsageError(
            f"--max-trainings must be at least {least:g} for this probe, got {max_trainings:g}."
        )
    limit = int(max_trainings * run_samples) if max_trainings else _MOST_BRANCHES * branch_samples
    log(
        f"The probe trains at most {limit:,} samples, which is {format_number(limit / run_samples)} "
        "times those of the run so far. --max-trainings sets that limit."
    )
    return limit


def probe_run(
    run: Path,
    config: Mapping[str, Any],
    *,
    recipe_file: str | None = None,
    samples: int | None = None,
    max_trainings: float | None = None,
    log: Callable[[str], object] = lambda line: None,
) -> ProbeResult:
    """Search from the newest checkpoint of ``run``, whose configuration is ``config``.

    A branch trains ``samples``, and all together at most ``max_trainings`` times those of the run.
    """
    command = config.get("command", [])
    recipe = _find_recipe(run, command, recipe_file)
    if recipe and (rule := recipe.settings.get("rule", {}).get("name", "allreduce")) != "allreduce":
        raise UsageError(f"--probe needs an all-reduce run, but {run} uses the sync rule {rule}.")
    checkpoints = Checkpointer(run / "checkpoints", every_seconds=math.inf)
    if checkpoints.newest_step() < 0 or "global_batch" not in config:
        raise UsageError(f"{run} has no checkpoint yet. Let it train until it has written one.")
    state = checkpoints.load_newest()
    batch, progress = config["global_batch"], state["progress"]
    run_samples = max(progress["cursor"], batch)
    allowed_samples = (max_trainings or math.inf) * run_samples
    samples = samples or choose_branch_samples(batch, progress["step"], allowed_samples)
    if samples < (least := 2 * _MIN_STEPS * batch):
        raise UsageError(f"--probe-samples must be at least {least} for this run, got {samples}.")
    is_script = len(command) > 1 and Path(command[1]).parts[-2:] != WORKER_SCRIPT.parts[-2:]
    if (
        is_script
        and recipe
        and len(state["optimizer"]["param_groups"]) > 1
        and "groups" not in recipe.settings["optimizer"]
    ):
        log(f"{recipe_file} lacks the run's parameter groups, so the probe uses {command[1]}.")
        recipe = None
    # A script measures a loss by training at a rate of 0.
    loss_steps = 0 if recipe else -(-min(_LOSS_SAMPLES, samples // 4) // config["local_batch"])
    loss_samples = loss_steps * config["local_batch"]
    limit_samples = _announce_limit(samples + loss_samples, run_samples, max_trainings, log)
    with ExitStack() as stack:
        if recipe is None:
            start = next((e for e in reversed(read(run / "events.jsonl")) if "start_seed" in e), {})
            train_branch = stack.enter_context(
                open_branches(command[1:], start, state, loss_steps, config["local_batch"])
            )
            max_batch = config["samples"]
        else:
            workload = stack.enter_context(open_workload(recipe))
            train_branch = BranchTrainer(recipe, workload, state).train
            max_batch = workload.samples("train")

        def train(global_batch: int, steps: int, lr: float) -> float:
            try:
                loss = train_branch(global_batch, steps, lr)
            except DivergedError:
                loss = math.inf
            log(f"batch {global_batch}, lr {lr:.3g}: loss {loss:.4g} after {steps:,} steps")
            return loss

        lr = state["base_lrs"][0] * config["multiplier"]
        initial_loss = train_branch(batch, 0, lr)
        found = search_batches(
            train,
            global_batch=min(batch, max_batch),
            lr=lr,
            samples=samples,
            max_batch=max_batch,
            initial_loss=initial_loss,
            limit_samples=limit_samples,
            loss_samples=loss_samples,
        )
    if found.is_limited:
        log(
            f"To search further, pass --probe-samples {samples} --max-trainings "
            f"{format_number(2 * limit_samples / run_samples)}. That trains all branches again."
        )
    local_batch = min((recipe.settings if recipe else config)["local_batch"], found.global_batch)
    return ProbeResult(
        **vars(found),
        step=progress["step"],
        initial_loss=initial_loss,
        local_batch=local_batch,
        workers=found.global_batch // local_batch,
    )


def format_probe(result: ProbeResult) -> list[str]:
    """Format the answer, the branches and the limits of the estimate."""
    reference = result.reference
    headline = (
        f"The largest global batch that keeps up is {'at least ' * result.is_lower_bound}"
        f"{result.global_batch}: --workers {result.workers} at local batch {result.local_batch}."
    )

    def judge(branch: Branch) -> str:
        return (
            "reference" if branch is reference else "yes" if branch.loss <= reference.loss else "no"
        )

    columns: list[Column[Branch]] = [
        Column("global batch", "global_batch"),
        Column("steps", "steps", "{:,}"),
        Column("samples", lambda branch: branch.global_batch * branch.steps, "{:,}"),
        Column("peak lr", "lr", "{:.3g}"),
        Column("loss", "loss", "{:.4g}"),
        Column("keeps up", judge),
    ]
    lines = [
        "A batch keeps up if it reaches the reference's training loss with twice the samples.",
        f"The branches start at step {result.step:,} (loss {result.initial_loss:.4g}) and trained "
        f"{result.trained_samples:,} samples in total.",
        "This is one seed at one point of training, and it ignores communication.",
        "The answer is for training on from here. For a run from the start it can be many times too large.",
    ]
    if result.is_limited:
        lines.append("The limit ended the search early.")
    elif result.is_lower_bound:
        lines.append("A larger batch needs more --probe-samples, and must fit the training set.")
    return format_verdict(headline, [], Table([reference, *result.branches], columns), lines)


@contextmanager
def open_branches(
    command: Sequence[str],
    start: Mapping[str, Any],
    state: Mapping[str, Any],
    loss_steps: int,
    local_batch: int,
) -> Iterator[Callable[[int, int, float], float]]:
    """Yield a function that trains a branch of the checkpoint ``state`` with the run's own script.

    The function maps (global batch, steps, lr) to a loss, and the steps may be 0. ``start`` is the
    run's start event. Only the script knows its loss. So a second process measures a branch's
    weights: it runs the script's loop at a learning rate of 0, on the same samples for all branches.
    A loss is the mean over ``loss_steps`` steps of ``local_batch`` samples.
    """
    # The run may have had another installation of shoal.
    is_module = Path(command[0]).parts[-2:] == Path(module_main.__file__).parts[-2:]
    path, *arguments = command[1:] if is_module else command
    adapt = start.get("overrides", {}).get("adapt")
    script = ScriptCommand(path, tuple(arguments), is_module, adapt)
    if not script.find_file().is_file():
        raise UsageError(f"Cannot find {path}. Probe from the directory where the run started.")
    # The run's start seed repeats what the script draws before training, such as a data split.
    request = TrialRequest(
        command=script,
        start_seed=start.get("start_seed", 0),
        overrides=RunOverrides(),
    )
    with (
        TemporaryDirectory(prefix="shoal-probe-") as scratch,
        undoing_writes(script.directory),
        closing(TrialServer({"PYTHONHASHSEED": str(start.get("hash_seed", 0))})) as server,
    ):
        checkpoint = Path(scratch, "state.pt")
        weights = Path(scratch, "weights.pt")
        torch.save(dict(state), checkpoint)

        def run(branch: BranchStart, batch: int, save: Path | None) -> float:
            seed = (state["progress"]["seed"] + (1 if save else 2)) % 2**63
            # The script must not reach its end, where it saves, nor plan a schedule of a few steps.
            length = branch.steps + _SPARE_STEPS
            overrides = RunOverrides(global_batch=batch, seed=seed, max_steps=length, is_trial=True)
            with closing(
                server.start(replace(request, overrides=overrides, branch=branch))
            ) as trial:
                return trial.advance(branch.steps, save=save).loss

        def train(global_batch: int, steps: int, lr: float) -> float:
            if steps:
                branch = BranchStart(state=checkpoint, steps=steps, lr=lr)
                if not math.isfinite(run(branch, global_batch, weights)):
                    return math.inf
            branch = BranchStart(
                state=checkpoint, steps=loss_steps, weights=weights if steps else None
            )
            return run(branch, local_batch, None)

        yield train
