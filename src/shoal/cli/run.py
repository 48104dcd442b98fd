"""``shoal run``: start a fleet on this machine, or add workers to one on another machine."""

from __future__ import annotations

import contextlib
import math
import re
import subprocess
import sys
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, TextIO

import typer
from typer.core import TyperCommand

from shoal._support.console import LiveDisplay, echo
from shoal._support.masking import showing_results
from shoal._support.urls import parse_url
from shoal.cli.options import (
    BATCH_SETTINGS,
    TRAINERS,
    TRAINING_SETTINGS,
    AdaptOption,
    BatchPolicyOption,
    ScalingOption,
    add_batch_policy,
    check_framework,
)
from shoal.cli.torchrun import (
    UNSUPPORTED,
    TorchrunOptions,
    is_listening,
    parse_signals,
    share_token,
)
from shoal.distributed.control import event_script
from shoal.distributed.control.http import join_address
from shoal.distributed.control.overrides import SYNC_RULES, RunOverrides, parse_growth
from shoal.distributed.control.security import enable_tls
from shoal.distributed.elastic.timeouts import parse_timeouts
from shoal.errors import UsageError
from shoal.frameworks.command import RunCommand
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig, choose_hash_seed, count_gpus, parse_workers
from shoal.launcher.size_placeholders import ACCUMULATION, WORKERS
from shoal.launcher.worker.module_main import find_module_file

# The sections of --help.
_WORKERS = "Workers"
_OUTPUT = "Output"
_GROUPS = "Groups"
_CHECKPOINTS = "Checkpoints and resuming"
_FAILURES = "Failures and timeouts"
_RESTART_MODE = "Scripts that do not call shoal"
_MACHINES = "Several machines"
_SECURITY = "Authentication and encryption"
_RAY = "Ray"
_RECIPES = "Recipes"
_PREEMPTION = "Preemption"
_TORCHRUN = "torchrun's options, also with underscores"

# What a first run needs comes first. The empty title is that of the arguments.
_SECTIONS = (
    *("", _WORKERS, TRAINERS, BATCH_SETTINGS, _CHECKPOINTS),
    *(_MACHINES, _PREEMPTION, _FAILURES, _RESTART_MODE, _OUTPUT, TRAINING_SETTINGS),
    *(_GROUPS, _RECIPES, _SECURITY, _RAY, _TORCHRUN),
)

# Scripts and their libraries often have options of these names.
_COMMON_OPTIONS = (
    "--seed --resume --auto-resume --data --port --timeout --patience --groups --script --max-steps "
    "--json --report --no-report --smoke --module -m --global-batch --lr-factor --schedule "
    "--resume-from --scaling --local-batch --sync --world-size"
)
_TYPED_OPTIONS = "shoal.typed_options"


@dataclass(frozen=True, kw_only=True)
class TrainingProgram:
    """What the workers run. The fields are those of ``LaunchConfig``."""

    train_script: Path
    module: str | None
    runner: Path | None
    arguments: tuple[str, ...]

    @property
    def words(self) -> list[str]:
        """The end of its ``shoal run`` command."""
        target = ["-m", self.module] if self.module else [str(self.train_script)]
        return [*target, *self.arguments]


def check_ray_options(address: str | None, resources: list[str] | None) -> None:
    if resources and address is None:
        raise UsageError("--ray-resource requires --ray ADDRESS.")


def run(
    context: typer.Context,
    train_script: Annotated[
        Path,
        typer.Argument(
            metavar="TRAIN.PY",
            help="A training script, a RECIPE.toml or a name from `shoal recipes`.",
        ),
    ],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[ARGS]...",
            help=(
                "Arguments for the script. A recipe takes --data DIR, --smoke, --variant NAME and "
                "--set KEY=VALUE."
            ),
        ),
    ] = None,
    workers: Annotated[
        str,
        typer.Option(
            "--workers",
            metavar="N|MIN:MAX",
            help=(
                "Start N workers and allow any size later, or start MAX and keep the size between "
                "MIN and MAX. `auto` is the number of GPUs, or else of cores."
            ),
            rich_help_panel=_WORKERS,
        ),
    ] = "1",
    replica_size: Annotated[
        int | None,
        typer.Option(
            "--replica-size",
            metavar="K",
            help="Shard an FSDP2 model over K workers. Any K workers with different shards are a replica.",
            rich_help_panel=_WORKERS,
        ),
    ] = None,
    groups: Annotated[
        int | None,
        typer.Option(
            "--groups",
            help="Split the workers into this many groups, each with its own quorum.",
            rich_help_panel=_GROUPS,
        ),
    ] = None,
    group_by: Annotated[
        str,
        typer.Option(
            "--group-by",
            metavar="size|machine",
            help="Balance groups by size, or keep each machine's workers in one group.",
            rich_help_panel=_GROUPS,
        ),
    ] = LaunchConfig.group_by,
    rebalance: Annotated[
        str,
        typer.Option(
            "--rebalance",
            metavar="never|leave",
            help=(
                "If group sizes differ by 2 or more, `leave` restarts a worker in the "
                "smallest group."
            ),
            rich_help_panel=_GROUPS,
        ),
    ] = LaunchConfig.rebalance,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            "--run-dir",
            metavar="DIR",
            help="Run directory, or an s3://, gs:// or az:// URL. Defaults to runs/TRAIN-N.",
            rich_help_panel=_CHECKPOINTS,
        ),
    ] = None,
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            help="Resume from the latest checkpoint in --run-dir, or in the script's newest run.",
            rich_help_panel=_CHECKPOINTS,
        ),
    ] = False,
    script: Annotated[
        Path | None,
        typer.Option(
            "--script",
            metavar="FILE",
            help="TOML script of joins, leaves and kills.",
            rich_help_panel=_FAILURES,
        ),
    ] = None,
    checkpoint_seconds: Annotated[
        float,
        typer.Option(
            "--checkpoint-every",
            metavar="SECONDS",
            help=(
                "Time between checkpoints. Unless you pass it, it grows so that they take at "
                "most 2% of the run."
            ),
            rich_help_panel=_CHECKPOINTS,
        ),
    ] = LaunchConfig.checkpoint_seconds,
    join: Annotated[
        str | None,
        typer.Option(
            "--join",
            metavar="HOST:PORT",
            help="Add workers to the fleet at this control endpoint.",
            rich_help_panel=_MACHINES,
        ),
    ] = None,
    token_file: Annotated[
        Path | None,
        typer.Option(
            "--token-file",
            metavar="FILE",
            help="With --join or --nnodes: a file containing the token, or the run's control.json.",
            rich_help_panel=_SECURITY,
        ),
    ] = None,
    bind: Annotated[
        str,
        typer.Option(
            "--bind", metavar="ADDRESS", help="Address to listen on.", rich_help_panel=_MACHINES
        ),
    ] = LaunchConfig.bind,
    advertise: Annotated[
        str,
        typer.Option(
            "--advertise",
            metavar="ADDRESS",
            help="Address that other machines use to reach this one.",
            rich_help_panel=_MACHINES,
        ),
    ] = LaunchConfig.advertise,
    port: Annotated[
        int,
        typer.Option(
            "--port",
            help="Port of the control endpoint. 0 picks a free port.",
            rich_help_panel=_MACHINES,
        ),
    ] = LaunchConfig.port,
    max_restarts: Annotated[
        int,
        typer.Option(
            "--max-restarts",
            envvar="PET_MAX_RESTARTS",
            help="Maximum restarts without training progress, on one device or in the run.",
            rich_help_panel=_FAILURES,
        ),
    ] = LaunchConfig.max_restarts,
    resume_arguments: Annotated[
        str | None,
        typer.Option(
            "--resume-args",
            metavar="ARGS",
            help=(
                "Add these arguments when the script is restarted. They may hold {checkpoint}, its "
                "{directory}, and {step}, the last number in its path. Pass '' if the script resumes "
                "by itself."
            ),
            rich_help_panel=_RESTART_MODE,
        ),
    ] = None,
    resume_pattern: Annotated[
        str | None,
        typer.Option(
            "--resume-from",
            metavar="GLOB",
            help="The script's checkpoints. Until one exists, a restart adds no arguments.",
            rich_help_panel=_RESTART_MODE,
        ),
    ] = None,
    hang_seconds: Annotated[
        float,
        typer.Option(
            "--hang-seconds",
            help="Kill a worker that makes no progress for this long.",
            rich_help_panel=_FAILURES,
        ),
    ] = LaunchConfig.hang_seconds,
    gather_seconds: Annotated[
        float,
        typer.Option(
            "--gather-seconds",
            help="Time to wait for all workers once the first is ready or, with --join, for the supervisor.",
            rich_help_panel=_WORKERS,
        ),
    ] = LaunchConfig.gather_seconds,
    drain_seconds: Annotated[
        float,
        typer.Option(
            "--drain-seconds",
            help=(
                "Time that workers get to leave gracefully before they are killed. Unless you "
                "pass it, it counts from their last progress."
            ),
            rich_help_panel=_PREEMPTION,
        ),
    ] = LaunchConfig.drain_seconds,
    patience_seconds: Annotated[
        float,
        typer.Option(
            "--patience",
            help="Seconds to wait with too few workers to train before a resumable stop.",
            rich_help_panel=_FAILURES,
        ),
    ] = LaunchConfig.patience_seconds,
    join_timeout: Annotated[
        float,
        typer.Option(
            "--join-timeout",
            show_default=False,
            help=(
                "Seconds after which a majority forms a quorum without its busy workers. Applies "
                "only if you pass it."
            ),
            rich_help_panel=_FAILURES,
        ),
    ] = 30.0,
    timeout: Annotated[
        list[str] | None,
        typer.Option(
            "--timeout",
            metavar="NAME=SECONDS",
            help=(
                "Set a timeout: heartbeat, connect, silent-peer, exchange, heal or "
                "transfer-idle. Repeatable."
            ),
            rich_help_panel=_FAILURES,
        ),
    ] = None,
    notice_file: Annotated[
        Path | None,
        typer.Option(
            "--notice-file",
            metavar="FILE",
            envvar="SHOAL_NOTICE_FILE",
            help=(
                "Creating this file is a preemption notice: this machine leaves, and the "
                "others continue."
            ),
            rich_help_panel=_PREEMPTION,
        ),
    ] = None,
    report: Annotated[
        bool,
        typer.Option(
            "--report/--no-report", help="Write report.html at the end.", rich_help_panel=_OUTPUT
        ),
    ] = True,
    as_json: Annotated[
        bool,
        typer.Option(
            "--json",
            help="Print the summary as JSON and send logs to stderr.",
            rich_help_panel=_OUTPUT,
        ),
    ] = False,
    data: Annotated[
        Path | None,
        typer.Option(
            "--data",
            metavar="DIR",
            help="For a recipe: the data set's directory.",
            rich_help_panel=_RECIPES,
        ),
    ] = None,
    smoke: Annotated[
        bool,
        typer.Option(
            "--smoke", help="For a recipe: train only a few steps.", rich_help_panel=_RECIPES
        ),
    ] = False,
    advice: Annotated[
        Path | None,
        typer.Option(
            "--advice",
            metavar="STUDY",
            help=(
                "Take the learning rates and batch size from a study or its URL, and "
                "report its goal."
            ),
            rich_help_panel=TRAINING_SETTINGS,
        ),
    ] = None,
    lease_seconds: Annotated[
        float,
        typer.Option(
            "--lease-seconds",
            help=(
                "A machine that shares the run directory replaces a supervisor silent "
                "for this long."
            ),
            rich_help_panel=_FAILURES,
        ),
    ] = LaunchConfig.lease_seconds,
    ray: Annotated[
        str | None,
        typer.Option(
            "--ray",
            metavar="HOST:PORT|auto",
            help="Run on the Ray cluster that this machine is a node of.",
            rich_help_panel=_RAY,
        ),
    ] = None,
    ray_resource: Annotated[
        list[str] | None,
        typer.Option(
            "--ray-resource",
            metavar="NAME=AMOUNT",
            help="With --ray: a resource of each process, such as CPU=4. Repeatable.",
            rich_help_panel=_RAY,
        ),
    ] = None,
    global_batch: Annotated[
        int | None,
        typer.Option(
            "--global-batch",
            metavar="SAMPLES",
            help="Use this global batch instead of the script's batch policy. See also --local-batch.",
            rich_help_panel=BATCH_SETTINGS,
        ),
    ] = None,
    lr_factor: Annotated[
        float | None,
        typer.Option(
            "--lr-factor",
            metavar="FACTOR",
            help="Multiply the script's learning rates.",
            rich_help_panel=TRAINING_SETTINGS,
        ),
    ] = None,
    seed: Annotated[
        int | None,
        typer.Option(
            "--seed",
            metavar="N",
            help="Use this as the start seed and as the seed of shoal.init.",
            rich_help_panel=TRAINING_SETTINGS,
        ),
    ] = None,
    max_steps: Annotated[
        int | None,
        typer.Option(
            "--max-steps",
            metavar="N",
            help="Train this many steps instead of the script's epochs or steps.",
            rich_help_panel=TRAINING_SETTINGS,
        ),
    ] = None,
    is_module: Annotated[
        bool,
        typer.Option(
            "--module",
            "-m",
            envvar="PET_MODULE",
            help="TRAIN.PY is a module's name, as with python -m.",
            rich_help_panel=TRAINERS,
        ),
    ] = False,
    auto_resume: Annotated[
        bool,
        typer.Option(
            "--auto-resume",
            help="Start the run in --run-dir, or resume or join it if the same command has started it.",
            rich_help_panel=_CHECKPOINTS,
        ),
    ] = False,
    notice_command: Annotated[
        str | None,
        typer.Option(
            "--notice-command",
            metavar="COMMAND",
            help="Run this every second. Its exit code 0 is a preemption notice.",
            rich_help_panel=_PREEMPTION,
        ),
    ] = None,
    sigterm_is_notice: Annotated[
        bool,
        typer.Option(
            "--sigterm-is-notice",
            help="Treat SIGTERM as a preemption notice, not a stop.",
            rich_help_panel=_PREEMPTION,
        ),
    ] = False,
    shows_all_output: Annotated[
        bool,
        typer.Option(
            "--all-output",
            help="Also show the other workers' output, after their ranks.",
            rich_help_panel=_OUTPUT,
        ),
    ] = False,
    no_fork: Annotated[
        bool,
        typer.Option(
            "--no-fork",
            help="Start each worker in a new interpreter instead of forking it.",
            rich_help_panel=_WORKERS,
        ),
    ] = False,
    shares_gpus: Annotated[
        bool,
        typer.Option(
            "--share-gpus",
            help=(
                "Let several workers use each of this machine's GPUs. They take turns on it, so this "
                "tests a script and gains no speed."
            ),
            rich_help_panel=_WORKERS,
        ),
    ] = False,
    # Kubeflow sets the PET_ variables.
    nproc_per_node: Annotated[
        str | None,
        typer.Option(
            "--nproc-per-node",
            metavar="N|gpu|cpu|auto",
            envvar="PET_NPROC_PER_NODE",
            help="A fixed number of workers on each machine.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = None,
    nnodes: Annotated[
        str | None,
        typer.Option(
            "--nnodes",
            metavar="N|MIN:MAX",
            envvar="PET_NNODES",
            help="Number of machines. Run the same command on each, with the same SHOAL_TOKEN.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = None,
    standalone: Annotated[
        bool,
        typer.Option(
            "--standalone",
            envvar="PET_STANDALONE",
            help="Use one machine, as by default.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = False,
    rdzv_endpoint: Annotated[
        str | None,
        typer.Option(
            "--rdzv-endpoint",
            metavar="HOST:PORT",
            envvar="PET_RDZV_ENDPOINT",
            help="The machine with this address supervises the run, and the others join it.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = None,
    rdzv_backend: Annotated[
        str | None,
        typer.Option(
            "--rdzv-backend",
            metavar="c10d|static",
            envvar="PET_RDZV_BACKEND",
            help="Accepted, and not needed.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = None,
    rdzv_id: Annotated[
        str | None,
        typer.Option(
            "--rdzv-id",
            metavar="ID",
            envvar="PET_RDZV_ID",
            help="Only machines with the same id can join.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = None,
    master_addr: Annotated[
        str | None,
        typer.Option(
            "--master-addr",
            metavar="HOST",
            envvar="PET_MASTER_ADDR",
            help="The host of --rdzv-endpoint.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = None,
    master_port: Annotated[
        int | None,
        typer.Option(
            "--master-port",
            metavar="PORT",
            envvar="PET_MASTER_PORT",
            help="The port of --master-addr, 29500 by default.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = None,
    node_rank: Annotated[
        int | None,
        typer.Option(
            "--node-rank",
            metavar="N",
            envvar="PET_NODE_RANK",
            help="Node 0 supervises. The others get their ranks in the order in which they join.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = None,
    local_addr: Annotated[
        str | None,
        typer.Option(
            "--local-addr",
            metavar="ADDRESS",
            envvar="PET_LOCAL_ADDR",
            help="With several machines: --advertise.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = None,
    tls_cert: Annotated[
        Path | None,
        typer.Option(
            "--tls-cert",
            metavar="FILE",
            help="Encrypt shoal's own connections with this PEM certificate.",
            rich_help_panel=_SECURITY,
        ),
    ] = None,
    tls_key: Annotated[
        Path | None,
        typer.Option(
            "--tls-key",
            metavar="FILE",
            help="Its private key, if that is in another file.",
            rich_help_panel=_SECURITY,
        ),
    ] = None,
    tls_ca: Annotated[
        Path | None,
        typer.Option(
            "--tls-ca",
            metavar="FILE",
            help="The authority that signed every machine's certificate.",
            rich_help_panel=_SECURITY,
        ),
    ] = None,
    schedule: Annotated[
        Path | None,
        typer.Option(
            "--schedule",
            metavar="FILE",
            help="Spread the learning rates that `shoal advise` recorded over --max-steps.",
            rich_help_panel=TRAINING_SETTINGS,
        ),
    ] = None,
    batch_growth: Annotated[
        str | None,
        typer.Option(
            "--batch-growth",
            metavar="SHARES",
            help=(
                "Double the batch at these shares of the run's samples, such as 0.05,0.15,0.35, to end "
                "at --global-batch. Workers start when the batch needs them. On a resume, none ends the growth."
            ),
            rich_help_panel=BATCH_SETTINGS,
        ),
    ] = None,
    scaling: ScalingOption = None,
    batch_policy: BatchPolicyOption = None,
    local_batch: Annotated[
        int | None,
        typer.Option(
            "--local-batch",
            metavar="SAMPLES",
            help=(
                "The script's batch on one worker, before accumulation. {accumulation} in its arguments "
                "then keeps --global-batch at every size, and {workers} is the size."
            ),
            rich_help_panel=_RESTART_MODE,
        ),
    ] = None,
    signals_to_handle: Annotated[
        str,
        typer.Option(
            "--signals-to-handle",
            metavar="NAMES",
            envvar="PET_SIGNALS_TO_HANDLE",
            help="More signals that stop the run, with commas. In restart mode the ranks get the same one.",
            rich_help_panel=_TORCHRUN,
        ),
    ] = "",
    gather_machines: Annotated[
        int,
        typer.Option(
            "--gather-machines",
            metavar="N",
            min=1,
            help="Start the script once N machines are in the run, or else after --gather-seconds.",
            rich_help_panel=_MACHINES,
        ),
    ] = LaunchConfig.gather_machines,
    trusts_pattern: Annotated[
        bool,
        typer.Option(
            "--trust-resume-from",
            help="Take every match since the run's start as its own, even if shoal did not see it written.",
            rich_help_panel=_RESTART_MODE,
        ),
    ] = False,
    adapt: AdaptOption = None,
    sync: Annotated[
        str | None,
        typer.Option(
            "--sync",
            metavar="RULE[:KEY=VALUE,...]",
            help=(
                f"Synchronize by this rule instead of the script's: {', '.join(SYNC_RULES)}. The keys "
                "are the rule's arguments, such as sync_every, and shoal.init's trigger, wire, lost and "
                "shards. For leader, leader_gated, diloco, sparse_loco and local_sgd, the run chooses "
                "the period, pull and outer step that you leave out, and prints them. leader is "
                "Leader SGD, leader:trigger=total-count its asynchronous form, and "
                "leader:groups=machine has a local leader on each machine."
            ),
            rich_help_panel=BATCH_SETTINGS,
        ),
    ] = None,
    world_size: Annotated[
        int | None,
        typer.Option(
            "--world-size",
            metavar="N",
            help=(
                "Equal a torchrun job of N ranks, however many workers there are. It needs --adapt, or a "
                "script that holds its global batch. By default N is the number of workers that start."
            ),
            rich_help_panel=_WORKERS,
        ),
    ] = None,
) -> None:
    """Run a training script on a fleet of workers and replace those that fail.

    An unedited Hugging Face trainer, a ported DDP script, and a resume:

        shoal run --workers 4 --adapt transformers train.py
        shoal run --workers 1:4 --batch-policy split:128 ported.py --epochs 3
        shoal run --workers 2 --adapt transformers --resume train.py

    Ctrl-C, SIGTERM, SIGUSR1 or SIGUSR2 stops the workers gracefully (exit code 75).
    A second Ctrl-C kills them (130).
    """
    check_ray_options(ray, ray_resource)
    enable_tls(tls_cert, tls_key, tls_ca)
    if ray is not None and join is not None:
        raise UsageError(
            "--ray starts a new fleet, and --join adds to a running one. Omit one of them."
        )
    if ray is not None and shares_gpus:
        raise UsageError("Under --ray, Ray assigns the GPUs. Omit --share-gpus.")
    overrides = RunOverrides(
        global_batch=global_batch,
        batch_growth=None if batch_growth is None else parse_growth(batch_growth),
        lr_factor=lr_factor,
        seed=seed,
        max_steps=max_steps,
        scaling=scaling,
        adapt=adapt,
        sync=sync,
        world_size=world_size,
    )
    overrides = add_batch_policy(overrides, batch_policy)
    if sync is not None:
        _check_sync(sync, has_advice=advice is not None or schedule is not None)
    if schedule is not None:
        overrides = _add_schedule(overrides, schedule)

    torchrun = TorchrunOptions(
        nproc_per_node=nproc_per_node,
        nnodes=nnodes,
        standalone=standalone,
        rdzv_endpoint=rdzv_endpoint,
        rdzv_backend=rdzv_backend,
        rdzv_id=rdzv_id,
        master_addr=master_addr,
        master_port=master_port,
        node_rank=node_rank,
        local_addr=local_addr,
    )
    endpoint = _find_endpoint(torchrun, workers, auto_resume=auto_resume)
    bucket_url = parse_url(run_dir or "") or ""
    if endpoint is not None and (join or ray or bucket_url):
        raise UsageError(
            "An endpoint for --nnodes cannot be combined with --join, --ray or a bucket. For a "
            "bucket, pass --auto-resume instead of the endpoint."
        )

    # The default join timeout is ignored, because it would evict a worker in `fleet.long_operation()`.
    is_unlimited = not _is_given(context, "join_timeout")
    timeouts = parse_timeouts(timeout or ())
    program = find_program(
        train_script, arguments, is_module=is_module, data=data, smoke=smoke, adapt=adapt
    )
    start, minimum, maximum = parse_workers(workers)
    events = event_script.load(script) if script else ()

    # Only the supervisor's machine has a run to resume, and it is not known yet.
    resumes_latest = resume and endpoint is not None and run_dir is None
    if resumes_latest:
        resume = False
    if auto_resume:
        if run_dir is None:
            raise UsageError("--auto-resume needs --run-dir, which says what run to continue.")
        resume = rundir.contains_run(run_dir)
    if run_dir is None:
        find = rundir.latest_dir if resume else rundir.default_dir
        run_dir = find(_name_script(program.train_script, program.module))

    config = LaunchConfig(
        train_script=program.train_script,
        module=program.module,
        runner=program.runner,
        arguments=program.arguments,
        run_dir=run_dir,
        bucket_url=bucket_url,
        resume=resume,
        start=start,
        minimum=minimum,
        maximum=maximum,
        shared_gpus=count_gpus() if shares_gpus else 0,
        groups=groups,
        group_by=group_by,
        rebalance=rebalance,
        checkpoint_seconds=checkpoint_seconds,
        is_checkpoint_interval_given=_is_given(context, "checkpoint_seconds"),
        bind=bind,
        advertise=advertise,
        port=port,
        max_restarts=max_restarts,
        is_max_restarts_given=_is_given(context, "max_restarts"),
        resume_arguments=resume_arguments,
        resume_pattern=resume_pattern,
        trusts_pattern=trusts_pattern,
        local_batch=local_batch,
        hang_seconds=hang_seconds,
        gather_seconds=gather_seconds,
        gather_machines=gather_machines,
        signals_to_handle=parse_signals(signals_to_handle),
        drain_seconds=drain_seconds,
        is_drain_given=_is_given(context, "drain_seconds"),
        patience_seconds=patience_seconds,
        notice_file=notice_file,
        lease_seconds=lease_seconds,
        auto_resume=auto_resume,
        notice_command=notice_command,
        sigterm_is_notice=sigterm_is_notice,
        shows_all_output=shows_all_output,
        events=events,
        join_timeout_seconds=math.inf if is_unlimited else join_timeout,
        timeouts=timeouts,
        overrides=overrides,
        hash_seed=choose_hash_seed(seed),
        forks=not no_fork,
        user_command=RunCommand(
            options=context.meta.get(_TYPED_OPTIONS, ()), program=program.words
        ),
    )
    # The replica size is checked against the number of workers, which torchrun's flags may set.
    config = torchrun.apply(config)
    if replica_size is not None:
        config = replace(config, replica_size=replica_size, is_replica_size_given=True)
    if config.runner is None and ("--help" in config.arguments or config.arguments == ("-h",)):
        raise typer.Exit(subprocess.call([config.python, *config.command]))
    _warn_of_misplaced_options(context, config)
    if join is None and not config.resume and not resumes_latest:
        config = config.check_batch_split()  # The others may get their options from the run.
        _warn_of_unfilled_placeholders(config)
    if advice is not None:
        config = _follow_advice(config, advice, is_joining=join is not None)

    launch = partial(
        _launch, ray=ray, ray_resources=ray_resource or [], report=report, as_json=as_json
    )
    if endpoint is None:
        raise typer.Exit(launch(config, join, token_file=token_file))
    share_token(token_file, rdzv_id)
    supervisor = torchrun.place_supervisor(config, *endpoint)
    if supervisor is not None and resumes_latest:
        found = rundir.latest_dir(_name_script(config.train_script, config.module))
        supervisor = replace(supervisor, resume=True, run_dir=found)
    if supervisor is not None and node_rank == 0:
        raise typer.Exit(launch(supervisor, None))
    if supervisor is not None and not is_listening(*endpoint):
        try:
            raise typer.Exit(launch(supervisor, None))
        except UsageError:
            # Another launcher on this machine may have been faster.
            if not is_listening(*endpoint):
                raise
    raise typer.Exit(launch(config, join_address(*endpoint)))


def _is_given(context: typer.Context, parameter: str) -> bool:
    source = context.get_parameter_source(parameter)
    return source is None or source.name != "DEFAULT"


def _check_sync(sync: str, *, has_advice: bool) -> None:
    """Report a wrong key or value now, since a script's set-up can take minutes."""
    from shoal.fleet.overrides.imposed_sync import impose_sync
    from shoal.fleet.strategies.factory import RoundOptions

    rule, _ = impose_sync(sync, RoundOptions())
    if has_advice and rule.name != "allreduce":
        raise UsageError(
            f"The rates of --advice and --schedule are for all-reduce, not for --sync {sync}. Omit "
            "one of them."
        )


def _add_schedule(overrides: RunOverrides, schedule: Path) -> RunOverrides:
    from shoal.scaling.recorded import RecordedSchedule

    if not (overrides.global_batch and overrides.max_steps):
        raise UsageError("--schedule needs --global-batch and --max-steps.")
    return replace(overrides, schedule=RecordedSchedule.read(schedule).to_dict())


def _find_endpoint(
    torchrun: TorchrunOptions, workers: str, *, auto_resume: bool
) -> tuple[str, int] | None:
    """Return the first machine's address if torchrun's options name one, and refuse a second size."""
    # With --auto-resume, the machines find each other through the run directory.
    has_address = torchrun.rdzv_endpoint or torchrun.master_addr
    endpoint = torchrun.find_endpoint() if has_address or not auto_resume else None
    if workers != "1" and (torchrun.nproc_per_node or (torchrun.nnodes and ":" in workers)):
        raise UsageError("--workers and torchrun's options both set the size. Omit --workers.")
    return endpoint


def _warn_of_misplaced_options(context: typer.Context, config: LaunchConfig) -> None:
    """Point out shoal's options after the script's name, unless the script seems to have them too."""
    if config.runner is not None:
        return
    options = [
        each
        for each in context.command.params
        if each.param_type_name == "option" and not _is_given(context, each.name or "")
    ]
    names = {flag for each in options for flag in each.opts + each.secondary_opts}
    names -= set(_COMMON_OPTIONS.split())
    for argument in config.arguments:
        option = argument.partition("=")[0]
        if option.replace("_", "-") in names:
            word = re.sub("[-_]", "[-_]", option[2:])
            if not re.search(f"--{word}\\b", config.train_script.read_text(errors="replace")):
                echo(
                    f"shoal: {option} follows the script's name, so it goes to the script. If you "
                    "meant shoal's option, put it before the script.",
                    err=True,
                )


def _warn_of_unfilled_placeholders(config: LaunchConfig) -> None:
    values = {argument.rpartition("=")[2] for argument in config.arguments}
    if config.local_batch is None and (names := sorted(values & {ACCUMULATION, WORKERS})):
        advice = "To have it filled in, pass --global-batch and --local-batch."
        if config.overrides.adapt:
            advice = "Give its value for the starting size, since --adapt holds the global batch."
        echo(f"shoal: The script gets {names[0]} as it is. {advice}", err=True)


def find_program(
    target: Path,
    arguments: list[str] | None,
    *,
    is_module: bool,
    data: Path | None = None,
    smoke: bool = False,
    adapt: str | None = None,
) -> TrainingProgram:
    """Find the script, module or recipe that the command line names, and check a recipe's arguments."""
    module = str(target) if is_module else None
    script = find_module_file(module) if module else target
    if script is None:
        raise UsageError(
            f"-m {module}: no such module. Run from the directory that holds the package, or "
            "install it. A package needs a __main__.py."
        )
    if re.fullmatch(r"python[\d.]*|torchrun", script.name):
        raise UsageError(f"Omit {script}. The script's name follows shoal's options.")
    for_recipe = [f"--data={data}"] if data else []
    for_recipe += ["--smoke"] if smoke else []
    all_arguments = (*(arguments or ()), *for_recipe)
    runner = None
    check_framework(adapt)
    if adapt and _is_recipe(script):
        raise UsageError(
            f"--adapt needs a script or a module, and {script} is neither. For a module, add -m."
        )
    if _is_recipe(script):
        from shoal.papers.recipes.config import WORKER_SCRIPT, parse_command

        parse_command(str(script), all_arguments)
        runner = WORKER_SCRIPT
    elif for_recipe:
        raise UsageError(
            "--data and --smoke are for recipes. Put a script's options after its name."
        )
    return TrainingProgram(
        train_script=script, module=module, runner=runner, arguments=all_arguments
    )


def _is_recipe(target: Path) -> bool:
    """Return whether the argument is a recipe's file, or a bare name that no file has."""
    return target.suffix == ".toml" or (str(target) == target.stem and not target.is_file())


def _name_script(script: Path, module: str | None) -> Path:
    """Return the path after which the run directory is named."""
    return Path(f"{module}.py") if module else script


def _follow_advice(config: LaunchConfig, study: Path, *, is_joining: bool) -> LaunchConfig:
    from shoal.cli.advise import advise_script, apply_advice
    from shoal.launcher.storage.bucket.copy import fetch_study

    if config.runner is None:
        if is_joining or (config.resume and config.with_stored_fields().overrides.goal):
            return config  # The run keeps the overrides that it began with.
        from shoal.study.studied_script import ScriptCommand

        path = config.module or str(config.train_script)
        adapt = config.with_stored_fields().overrides.adapt
        command = ScriptCommand(path, config.arguments, config.module is not None, adapt)
        study = fetch_study(study)
        return replace(
            config, overrides=advise_script(study, command, config.start, config.overrides)
        )
    resumed = config.run_dir if config.resume or is_joining else None
    arguments = apply_advice(
        fetch_study(study), str(config.train_script), config.arguments, resumed
    )
    return replace(config, arguments=arguments)


def _launch(
    config: LaunchConfig,
    address: str | None,
    *,
    ray: str | None,
    ray_resources: list[str],
    report: bool,
    as_json: bool,
    token_file: Path | None = None,
) -> int:
    from shoal.launcher.node import run_node
    from shoal.launcher.outputs.summary import to_json

    stream = sys.stderr if as_json else sys.stdout
    on_finish = partial(_write_report, stream, bucket_url=config.bucket_url) if report else None
    if ray is not None and config.bucket_url:
        raise UsageError("--ray needs a --run-dir that all nodes mount, not a URL.")
    if ray is None:
        has_token = address is not None and not config.bucket_url  # A bucket's lease has it.
        token = rundir.read_token(token_file) if has_token else ""
        join = None if address is None else (address, token)
        result = run_node(config, stream, join=join, on_finish=on_finish)
    else:
        from shoal.launcher.ray.workers import run_on_ray

        result = run_on_ray(config, stream, ray, ray_resources, on_finish)
    # A closed pipe must not change the exit code.
    with contextlib.suppress(OSError), showing_results():
        if as_json and result.summary is not None:
            echo(to_json(result.summary))
        elif result.summary_path is not None:
            _list_results(result.summary_path.parent, config.bucket_url)
    return result.exit_code


def _find_in_bucket(url: str, run_dir: Path) -> dict[str, str]:
    """A primary on another machine uploads its results itself."""
    from shoal._support.bucket import Bucket, BucketError
    from shoal.launcher.rundir import read_events
    from shoal.launcher.storage.bucket.results import find_results

    with contextlib.suppress(BucketError):
        return find_results(url, Bucket(url).list(), read_events(run_dir))
    return {}


def _list_results(run_dir: Path, bucket_url: str) -> None:
    results = {
        "summary": "summary.json",
        "model": rundir.MODEL_FILE,
        "report": "report.html",
        "logs": "logs",
    }
    if rundir.describe_foreign_model(run_dir):
        del results["model"]
    place = bucket_url.rstrip("/") or run_dir
    found = {label: f"{place}/{n}" for label, n in results.items() if (run_dir / n).exists()}
    for label, path in (
        found | (_find_in_bucket(bucket_url, run_dir) if bucket_url else {})
    ).items():
        echo(f"{label.replace('_', ' ')}: {path}")


def _write_report(stream: TextIO, run_dir: Path, *, bucket_url: str = "") -> None:
    """Write report.html. A failure here must not change the run's exit code."""
    display = LiveDisplay(stream)
    place = bucket_url or run_dir  # The local copy of a bucket ends with its machine.
    if not all(map(find_spec, ("matplotlib", "jinja2"))):
        commands = f"`pip install 'shoal[report]'`, then `shoal report {place}`"
        display.print(f"shoal: For an HTML report, run {commands}.")
        return
    try:
        from shoal.report import write_run_report

        write_run_report(run_dir)
        return
    except ImportError as error:
        reason = f"{error}. Run `pip install 'shoal[report]'`, then `shoal report {place}`."
    except UsageError as error:
        reason = str(error)
    except KeyboardInterrupt:
        reason = f"interrupted. Run `shoal report {place}` to write it."
    except Exception as error:
        reason = f"{type(error).__name__}: {error}"
    display.print(f"Could not write report.html: {reason}")


class _RunCommand(TyperCommand):
    """Orders its options by section, and understands torchrun's spellings."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params.sort(key=lambda each: _SECTIONS.index(vars(each).get("rich_help_panel") or ""))

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        takes_value = {
            name: not vars(parameter).get("is_flag")
            for parameter in self.params
            for name in parameter.opts + parameter.secondary_opts
        }
        args, index = list(args), 0
        typed = ctx.meta[_TYPED_OPTIONS] = []
        while index < len(args) and args[index].startswith("-") and args[index] != "--":
            given, equals, value = args[index].partition("=")
            name = given.replace("_", "-")
            if name in UNSUPPORTED:
                raise UsageError(f"torchrun's {given} is not supported. {UNSUPPORTED[name]}.")
            args[index] = name + equals + value
            end = index + 1 + (takes_value.get(name, False) and not equals)
            if name not in ("-m", "--module"):
                typed.append(args[index:end])
            index = end
        return super().parse_args(ctx, args)


def register(app: typer.Typer) -> None:
    # Options after the script's name belong to the script.
    app.command("run", cls=_RunCommand, context_settings={"allow_interspersed_args": False})(run)
