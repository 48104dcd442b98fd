"""``shoal.init``: check every setting, choose the world, put the fleet together."""

from __future__ import annotations

import atexit
import math
import os
import sys
import threading
import types
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from shoal.distributed.base import World
from shoal.distributed.single import SingleWorld
from shoal.errors import ShoalError, UsageError
from shoal.fleet.arguments import check_init, check_rule, check_seed, check_sync
from shoal.fleet.batch_policy import BatchPolicy
from shoal.fleet.batch_policy import batch_policy as _policy
from shoal.fleet.checkpoint import Checkpointer
from shoal.fleet.fleet import Fleet
from shoal.fleet.groups.link import GroupLink, group_link
from shoal.fleet.loop import Loop
from shoal.fleet.progress import EvaluationState, TrainingProgress
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.replica import Replica
from shoal.fleet.rounds.build import RoundOptions, round_parts
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.step.device import check_precision, move_to_device, warm_up
from shoal.fleet.step.executor import StepExecutor
from shoal.fleet.step.norm import check_batch_norm
from shoal.scaling import Rule, Schedule, Unscaled, check_optimizer, schedules
from shoal.sync import AllReduce, SyncRule


def init(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    scaling: Rule[Any] | None = None,
    sync: SyncRule[Any] | None = None,
    trigger: str = "fixed",
    wire: str = "full",
    lost: str = "again",
    shards: str = "shared",
    schedule: Schedule | None = None,
    batch_policy: BatchPolicy | str = "proportional",
    precision: str = "fp32",
    device: str | torch.device = "auto",
    batch_norm: str = "worker",
    deterministic: bool = False,
    seed: int = 0,
    run_dir: str | os.PathLike[str] | None = None,
    resume: bool | None = None,
    keep_lr: bool = True,
    checkpoint_seconds: float | None = None,
    world: World | None = None,
    **unknown: Any,
) -> Fleet:
    """Make this process a worker of a fleet: alone by itself, or of the run that ``shoal run`` started.

    Args:
        model: the replica; moved to ``device``. Its BatchNorm layers take the fleet's forward. Other
            persistent buffers are kept equal: a step that changes one on any worker makes all of them
            take over rank 0's (see :mod:`shoal.fleet.step.buffers`).
        optimizer: one torch optimizer over the model's parameters; its lr is the base learning rate,
            tuned at the scaling rule's reference batch.
        scaling: how the learning rate follows the global batch; default ``Unscaled()``.
        sync: how replicas exchange; default ``AllReduce()``. Under any other rule of ``shoal.sync`` each
            worker trains its own replica, and they meet for the rule's rounds. In a run with groups
            (``shoal run --groups``) gradients are averaged inside each, and such a rule acts between
            them: to it a group is one worker, with its own part of every epoch's samples, in which
            schedules and ``fleet.samples_seen`` count.
        trigger: when a round of such a rule falls due: ``"fixed"``, after each worker's own steps;
            ``"total-count"``, when all together have made p times as many, so that nobody waits for a slow
            one; ``"background"``, after a worker's own steps for it alone, without any waiting.
        wire: ``"bf16"`` halves the bytes of such a rule's rounds.
        lost: samples dealt to a worker since its last meeting when it was lost. What it made of them is lost
            with it, so they are dealt ``"again"``, as a failed step is under all-reduce; ``"discard"`` counts
            them as drawn, and an epoch has fewer. In the background: those it had drawn.
        shards: ``"fixed"`` gives each worker its own part of the data, the same samples in every epoch: for
            experiments with a rule whose replicas differ. ``Leader`` then scores workers on the samples
            given to ``fleet.probe``. Default ``"shared"``: all draw from one order.
        schedule: a factor in [0, 1] over samples; default constant 1. Its length is that of the run
            (``fleet.epochs``) unless given.
        batch_policy: ``"proportional"``, ``"constant:N"``, ``"capped:N"``, or an object.
        precision: ``"fp32"``, or ``"bf16"`` for autocast.
        device: ``"auto"`` is the CUDA device LOCAL_RANK (0 without it) if there is one, else the CPU;
            ``"cuda"`` is that device too. It becomes the process's current one.
        batch_norm: ``"worker"``, ``"ghost:N"`` or ``"sync"``.
        deterministic: sum gradients exactly, so that with a constant global batch the weights are the
            same bits for any number of workers. Costs four times the bytes.
        seed: key of the data order and of everything random that depends on a sample.
        run_dir: where metrics, events and checkpoints go; default that of ``shoal run``, else nowhere.
        resume: go on from ``run_dir``'s newest checkpoint; default what ``shoal run`` says, else False.
        keep_lr: a resumed run keeps its base learning rate; False: it goes on at the optimizer's, as after
            a divergence. Whoever joins a run takes its rate in any case.
        checkpoint_seconds: least time between checkpoints, > 0; default 60.
        world: who is there; chosen from the environment by default.

    Returns:
        The fleet.

    Raises:
        UsageError: a setting that cannot be used, with the fix; nothing has been written.

    Example:
        >>> import torch, shoal
        >>> model = torch.nn.Linear(2, 1)
        >>> fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
        >>> x, y = torch.ones(8, 2), torch.zeros(8, 1)
        >>> for epoch in fleet.epochs(2):
        ...     for a, b in fleet.batches((x, y), local_batch=4):
        ...         fleet.backward(torch.nn.functional.mse_loss(model(a), b))
        ...         done = fleet.step()
        >>> fleet.samples_seen
        16
    """
    _install_hook()
    check_init(model, optimizer, unknown)
    rule: Rule[Any] = check_rule(scaling if scaling is not None else Unscaled())
    check_optimizer(rule, optimizer)
    exchanging = check_sync(sync, deterministic=deterministic, batch_norm=batch_norm)
    options = RoundOptions(trigger=trigger, wire=wire, lost=lost, shards=shards)
    policy, seed = _policy(batch_policy), check_seed(seed)
    check_precision(precision)
    every = _positive("checkpoint_seconds", checkpoint_seconds, "SHOAL_CHECKPOINT_SECONDS", 60.0)
    on = _device(device)
    if deterministic and on.type == "cuda":
        # torch looks for it once, at the process's first matrix product there.
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    chosen = world if world is not None else _world(on)
    directory = run_dir or os.environ.get("SHOAL_RUN_DIR")
    link = group_link(chosen)
    checkpoints = _checkpoints(directory, link, every, resume)
    check_batch_norm(batch_norm, chosen)
    move_to_device(model, optimizer, on)
    if deterministic:
        torch.use_deterministic_algorithms(True, warn_only=True)
    parts = _parts(
        model,
        optimizer,
        rule=exchanging,
        scaling=rule,
        world=chosen,
        link=link,
        options=options,
        seed=seed,
        checkpoints=checkpoints,
        deterministic=deterministic,
    )
    replica = parts.replica
    replica.stepper.prepare_model(batch_norm=batch_norm, precision=precision)
    if parts.rounds is not None:
        replica.stepper.restrict_training_to(parts.rounds.flat.parameters)
    replica.keeps_lr = keep_lr
    replica.settings = {
        "batch_policy": repr(policy),
        "batch_norm": batch_norm,
        "precision": precision,
        "deterministic": deterministic,
        "sync": f"{exchanging!r} {options!r}",
        "trained_parameters": [name for name, p in model.named_parameters() if p.requires_grad],
    }
    chosen.attach(replica)
    return Fleet(
        replica,
        chosen,
        recorder=_recorder(chosen, directory),
        checkpoints=checkpoints,
        policy=policy,
        schedule=schedule if schedule is not None else schedules.constant(),
        settings={
            "precision": precision,
            "device": str(on),
            "batch_norm": batch_norm,
            "deterministic": deterministic,
            "schedule": repr(schedule),
        },
        device=on,
        make_loop=parts.make_loop,
        rounds=parts.rounds,
    )


@dataclass(frozen=True)
class _Parts:
    """What depends on how replicas exchange."""

    replica: Replica
    rounds: Rounds | None
    make_loop: Callable[..., Loop]


def _parts(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    rule: SyncRule[Any] | AllReduce,
    scaling: Rule[Any],
    world: World,
    link: GroupLink | None,
    options: RoundOptions,
    seed: int,
    checkpoints: Checkpointer | None,
    deterministic: bool,
) -> _Parts:
    """All-reduce over the whole fleet, a rule between workers, or one between groups."""
    if link is None and isinstance(rule, AllReduce):
        if options.shards == "fixed":
            raise UsageError(
                "shards = 'fixed' with sync = AllReduce(), whose workers share each step's samples; use a rule "
                "whose replicas differ, such as Leader(), or leave the argument out"
            )
        progress = TrainingProgress(seed=seed)
        stepper = StepExecutor(
            model,
            optimizer,
            world=world,
            rule=scaling,
            progress=progress,
            sync=rule,
            deterministic=deterministic,
        )
        evaluation = EvaluationState()
        replica = Replica(
            stepper, progress=progress, evaluation=evaluation, checkpoints=checkpoints
        )
        return _Parts(replica, None, Loop)
    make = round_parts
    if link is not None:
        from shoal.fleet.groups.build import group_parts

        make = partial(group_parts, link=link)
    parts = make(
        model,
        optimizer,
        rule=rule,
        scaling=scaling,
        world=world,
        options=options,
        seed=seed,
        checkpoints=checkpoints,
    )
    return _Parts(parts.replica, parts.rounds, parts.make_loop)


def _checkpoints(
    directory: str | os.PathLike[str] | None,
    link: GroupLink | None,
    every: float,
    resume: bool | None,
) -> Checkpointer | None:
    """Where this worker's state is written; groups differ, so each has a place of its own."""
    if directory is None:
        return None
    place = Path(directory) / "checkpoints"
    place = place if link is None else place / f"group-{link.group}"
    checkpoints = Checkpointer(place, every_seconds=every)
    _check_resume(checkpoints, Path(directory), resume)
    return checkpoints


def _recorder(world: World, directory: str | os.PathLike[str] | None) -> RunRecorder:
    """Under torchrun there is no supervisor and several processes: the first one writes the events."""
    return RunRecorder(
        world,
        name=os.environ.get("SHOAL_WORKER", f"w{os.environ.get('RANK', '0')}"),
        run_dir=None if directory is None else Path(directory),
        owns_events="SHOAL_CONTROL" not in os.environ and os.environ.get("RANK", "0") == "0",
    )


def _positive(name: str, value: float | None, variable: str, default: float) -> float:
    if value is not None:
        if not value > 0:
            raise UsageError(f"{name} = {value}; it is a time in seconds > 0")
        return value
    told = os.environ.get(variable)
    if told is None:
        return default
    try:
        value = float(told)
    except ValueError:
        value = math.nan
    if not value > 0:
        raise UsageError(
            f"{variable} = {told!r}; it is a time in seconds > 0; set it to a number, or unset it"
        )
    return value


def _device(device: str | torch.device) -> torch.device:
    """The device meant, a CUDA device with its number; that becomes the process's own."""
    found = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    on = found if device == "auto" else torch.device(device)
    if on.type != "cuda":
        return on
    there = torch.cuda.device_count()
    number = int(os.environ.get("LOCAL_RANK", "0")) if on.index is None else on.index
    if number >= there:
        raise UsageError(
            f"device = cuda:{number}; this machine shows {there} CUDA device(s), and each worker needs one of "
            'its own; start fewer workers here, or pass device="cpu"'
        )
    # What is made on "cuda" without a number belongs there too, and so do streams and events.
    torch.cuda.set_device(number)
    return torch.device("cuda", number)


def _world(device: torch.device) -> World:
    """The world this process was started into."""
    if "SHOAL_CONTROL" in os.environ:
        return _join_fleet(device)
    if "RANK" in os.environ and "WORLD_SIZE" in os.environ:
        from shoal.distributed.static import StaticWorld

        return StaticWorld.from_environment(device)
    return SingleWorld()


def _join_fleet(device: torch.device) -> World:
    """The elastic world of the run that ``shoal run`` started this process for."""
    from shoal.control.supervisor_client import connect
    from shoal.distributed.elastic.timeouts import ElasticTimeouts
    from shoal.distributed.elastic.world import ElasticWorld

    link = connect()
    if threading.current_thread() is threading.main_thread():
        link.leave_on_signals()
    warm_up(device)
    return ElasticWorld(
        link,
        timing=ElasticTimeouts(patience_seconds=link.patience_seconds),
        device=str(device),
        min_workers=link.min_workers,
    )


def _check_resume(checkpoints: Checkpointer, directory: Path, resume: bool | None) -> None:
    if "SHOAL_CONTROL" in os.environ:
        return
    if resume is None:
        resume = os.environ.get("SHOAL_RESUME") == "1"
    if not resume and checkpoints.newest_step() >= 0:
        raise UsageError(
            f"run_dir = {directory}; it holds checkpoints of an earlier run; pass resume=True to go on from "
            "them, or choose another directory"
        )


_previous_hook = sys.excepthook


def _install_hook() -> None:
    """A user's mistake that nobody caught ends the process with one line and its exit status."""
    if sys.excepthook is not _hook and threading.current_thread() is threading.main_thread():
        global _previous_hook
        _previous_hook = sys.excepthook
        sys.excepthook = _hook


def _hook(
    kind: type[BaseException], error: BaseException, trace: types.TracebackType | None
) -> None:
    if not isinstance(error, ShoalError):
        _previous_hook(kind, error, trace)
        return
    # torch.distributed wraps this hook and puts a buffer in place of sys.stderr, read only after a return.
    print(f"shoal: {error}", file=sys.__stderr__ or sys.stderr, flush=True)
    sys.stdout.flush()
    # The interpreter would exit with 1 whatever the hook does; run what atexit holds, then leave.
    atexit._run_exitfuncs()
    os._exit(error.exit_code)


# Arguments are made before init is called, and may be the mistake.
_install_hook()
