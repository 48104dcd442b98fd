"""The options of ``shoal run``, as one dataclass for each section of its ``--help``.

To add a flag, add a field to its section, and pass it on in :mod:`shoal.cli.run`. A section
refuses what its own options rule out, and :class:`RunOptions` what spans sections. The range of a value is
checked by ``LaunchConfig`` and ``RunOverrides``, which other commands create too.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import typer

from shoal._support.urls import parse_url
from shoal.cli.options import (
    BATCH_SETTINGS,
    TRAINERS,
    AdaptOption,
    BatchPolicyOption,
    ScalingOption,
    check_ray_options,
)
from shoal.cli.torchrun import TorchrunOptions
from shoal.distributed.control.overrides import SYNC_RULES
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig


@dataclass(frozen=True, kw_only=True)
class WorkerOptions:
    TITLE: ClassVar[str] = "Workers"

    workers: Annotated[
        str,
        typer.Option(
            "--workers",
            metavar="N|MIN:MAX",
            help=(
                "Start N workers and allow any size later, or start MAX and keep the size between "
                "MIN and MAX. `auto` is the number of GPUs, or else of cores."
            ),
        ),
    ] = "1"
    replica_size: Annotated[
        int | None,
        typer.Option(
            "--replica-size",
            metavar="K",
            help="Shard an FSDP2 model over K workers. Any K workers with different shards are a replica.",
        ),
    ] = None
    gather_seconds: Annotated[
        float,
        typer.Option(
            "--gather-seconds",
            help="Time to wait for all workers once the first is ready or, with --join, for the supervisor.",
        ),
    ] = LaunchConfig.gather_seconds
    no_fork: Annotated[
        bool,
        typer.Option(
            "--no-fork", help="Start each worker in a new interpreter instead of forking it."
        ),
    ] = False
    shares_gpus: Annotated[
        bool,
        typer.Option(
            "--share-gpus",
            help=(
                "Let several workers use each of this machine's GPUs. They take turns on it, so this "
                "tests a script and gains no speed."
            ),
        ),
    ] = False
    world_size: Annotated[
        int | None,
        typer.Option(
            "--world-size",
            metavar="N",
            help=(
                "Equal a torchrun job of N ranks, however many workers there are. It needs --adapt, or a "
                "script that holds its global batch. By default N is the number of workers that start."
            ),
        ),
    ] = None


@dataclass(frozen=True, kw_only=True)
class AdapterOptions:
    TITLE: ClassVar[str] = TRAINERS

    is_module: Annotated[
        bool,
        typer.Option(
            "--module",
            "-m",
            envvar="PET_MODULE",
            help="TRAIN.PY is a module's name, as with python -m.",
        ),
    ] = False
    adapt: AdaptOption = None


@dataclass(frozen=True, kw_only=True)
class BatchOptions:
    TITLE: ClassVar[str] = BATCH_SETTINGS

    global_batch: Annotated[
        int | None,
        typer.Option(
            "--global-batch",
            metavar="SAMPLES",
            help="Use this global batch instead of the script's batch policy. See also --local-batch.",
        ),
    ] = None
    batch_growth: Annotated[
        str | None,
        typer.Option(
            "--batch-growth",
            metavar="SHARES",
            help=(
                "Double the batch at these shares of the run's samples, such as 0.05,0.15,0.35, to end "
                "at --global-batch. Workers start when the batch needs them. On a resume, none ends the growth."
            ),
        ),
    ] = None
    scaling: ScalingOption = None
    batch_policy: BatchPolicyOption = None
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
        ),
    ] = None


@dataclass(frozen=True, kw_only=True)
class CheckpointOptions:
    TITLE: ClassVar[str] = "Checkpoints and resuming"

    run_dir: Annotated[
        Path | None,
        typer.Option(
            "--run-dir",
            metavar="DIR",
            help="Run directory, or an s3://, gs:// or az:// URL. Defaults to runs/TRAIN-N.",
        ),
    ] = None
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            help="Resume from the latest checkpoint in --run-dir, or in the script's newest run.",
        ),
    ] = False
    checkpoint_seconds: Annotated[
        float,
        typer.Option(
            "--checkpoint-every",
            metavar="SECONDS",
            help=(
                "Time between checkpoints. Unless you pass it, it grows so that they take at "
                "most 2% of the run."
            ),
        ),
    ] = LaunchConfig.checkpoint_seconds
    auto_resume: Annotated[
        bool,
        typer.Option(
            "--auto-resume",
            help="Start the run in --run-dir, or resume or join it if the same command has started it.",
        ),
    ] = False

    def __post_init__(self) -> None:
        if self.auto_resume and self.run_dir is None:
            raise UsageError("--auto-resume needs --run-dir, which says what run to continue.")

    @property
    def bucket_url(self) -> str:
        """``--run-dir`` if that is a URL, and otherwise an empty string."""
        return parse_url(self.run_dir or "") or ""


@dataclass(frozen=True, kw_only=True)
class MachineOptions:
    TITLE: ClassVar[str] = "Several machines"

    join: Annotated[
        str | None,
        typer.Option(
            "--join", metavar="HOST:PORT", help="Add workers to the fleet at this control endpoint."
        ),
    ] = None
    bind: Annotated[
        str, typer.Option("--bind", metavar="ADDRESS", help="Address to listen on.")
    ] = LaunchConfig.bind
    advertise: Annotated[
        str,
        typer.Option(
            "--advertise",
            metavar="ADDRESS",
            help="Address that other machines use to reach this one.",
        ),
    ] = LaunchConfig.advertise
    port: Annotated[
        int, typer.Option("--port", help="Port of the control endpoint. 0 picks a free port.")
    ] = LaunchConfig.port
    gather_machines: Annotated[
        int,
        typer.Option(
            "--gather-machines",
            metavar="N",
            min=1,
            help="Start the script once N machines are in the run, or else after --gather-seconds.",
        ),
    ] = LaunchConfig.gather_machines


@dataclass(frozen=True, kw_only=True)
class PreemptionOptions:
    TITLE: ClassVar[str] = "Preemption"

    drain_seconds: Annotated[
        float,
        typer.Option(
            "--drain-seconds",
            help=(
                "Time that workers get to leave gracefully before they are killed. Unless you "
                "pass it, it counts from their last progress."
            ),
        ),
    ] = LaunchConfig.drain_seconds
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
        ),
    ] = None
    notice_command: Annotated[
        str | None,
        typer.Option(
            "--notice-command",
            metavar="COMMAND",
            help="Run this every second. Its exit code 0 is a preemption notice.",
        ),
    ] = None
    sigterm_is_notice: Annotated[
        bool,
        typer.Option(
            "--sigterm-is-notice", help="Treat SIGTERM as a preemption notice, not a stop."
        ),
    ] = False


@dataclass(frozen=True, kw_only=True)
class FailureOptions:
    TITLE: ClassVar[str] = "Failures and timeouts"

    script: Annotated[
        Path | None,
        typer.Option("--script", metavar="FILE", help="TOML script of joins, leaves and kills."),
    ] = None
    max_restarts: Annotated[
        int,
        typer.Option(
            "--max-restarts",
            envvar="PET_MAX_RESTARTS",
            help="Maximum restarts without training progress, on one device or in the run.",
        ),
    ] = LaunchConfig.max_restarts
    hang_seconds: Annotated[
        float,
        typer.Option("--hang-seconds", help="Kill a worker that makes no progress for this long."),
    ] = LaunchConfig.hang_seconds
    patience_seconds: Annotated[
        float,
        typer.Option(
            "--patience",
            help="Seconds to wait with too few workers to train before a resumable stop.",
        ),
    ] = LaunchConfig.patience_seconds
    join_timeout: Annotated[
        float,
        typer.Option(
            "--join-timeout",
            show_default=False,
            help=(
                "Seconds after which a majority forms a quorum without its busy workers. Applies "
                "only if you pass it."
            ),
        ),
    ] = 30.0
    timeout: Annotated[
        list[str] | None,
        typer.Option(
            "--timeout",
            metavar="NAME=SECONDS",
            help=(
                "Set a timeout: heartbeat, connect, silent-peer, exchange, heal or "
                "transfer-idle. Repeatable."
            ),
        ),
    ] = None
    lease_seconds: Annotated[
        float,
        typer.Option(
            "--lease-seconds",
            help=(
                "A machine that shares the run directory replaces a supervisor silent "
                "for this long."
            ),
        ),
    ] = LaunchConfig.lease_seconds


@dataclass(frozen=True, kw_only=True)
class RestartOptions:
    TITLE: ClassVar[str] = "Scripts that do not call shoal"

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
        ),
    ] = None
    resume_pattern: Annotated[
        str | None,
        typer.Option(
            "--resume-from",
            metavar="GLOB",
            help="The script's checkpoints. Until one exists, a restart adds no arguments.",
        ),
    ] = None
    local_batch: Annotated[
        int | None,
        typer.Option(
            "--local-batch",
            metavar="SAMPLES",
            help=(
                "The script's batch on one worker, before accumulation. {accumulation} in its arguments "
                "then keeps --global-batch at every size, and {workers} is the size."
            ),
        ),
    ] = None
    trusts_pattern: Annotated[
        bool,
        typer.Option(
            "--trust-resume-from",
            help="Take every match since the run's start as its own, even if shoal did not see it written.",
        ),
    ] = False


@dataclass(frozen=True, kw_only=True)
class OutputOptions:
    TITLE: ClassVar[str] = "Output"

    report: Annotated[
        bool, typer.Option("--report/--no-report", help="Write report.html at the end.")
    ] = True
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the summary as JSON and send logs to stderr.")
    ] = False
    shows_all_output: Annotated[
        bool,
        typer.Option(
            "--all-output", help="Also show the other workers' output, after their ranks."
        ),
    ] = False


@dataclass(frozen=True, kw_only=True)
class TrainingOptions:
    TITLE: ClassVar[str] = "Training settings"

    advice: Annotated[
        Path | None,
        typer.Option(
            "--advice",
            metavar="STUDY",
            help=(
                "Take the learning rates and batch size from a study or its URL, and "
                "report its goal."
            ),
        ),
    ] = None
    lr_factor: Annotated[
        float | None,
        typer.Option("--lr-factor", metavar="FACTOR", help="Multiply the script's learning rates."),
    ] = None
    seed: Annotated[
        int | None,
        typer.Option(
            "--seed", metavar="N", help="Use this as the start seed and as the seed of shoal.init."
        ),
    ] = None
    max_steps: Annotated[
        int | None,
        typer.Option(
            "--max-steps",
            metavar="N",
            help="Train this many steps instead of the script's epochs or steps.",
        ),
    ] = None
    schedule: Annotated[
        Path | None,
        typer.Option(
            "--schedule",
            metavar="FILE",
            help="Spread the learning rates that `shoal advise` recorded over --max-steps.",
        ),
    ] = None


@dataclass(frozen=True, kw_only=True)
class GroupOptions:
    TITLE: ClassVar[str] = "Groups"

    count: Annotated[
        int | None,
        typer.Option(
            "--groups", help="Split the workers into this many groups, each with its own quorum."
        ),
    ] = None
    group_by: Annotated[
        str,
        typer.Option(
            "--group-by",
            metavar="size|machine",
            help="Balance groups by size, or keep each machine's workers in one group.",
        ),
    ] = LaunchConfig.group_by
    rebalance: Annotated[
        str,
        typer.Option(
            "--rebalance",
            metavar="never|leave",
            help=(
                "If group sizes differ by 2 or more, `leave` restarts a worker in the "
                "smallest group."
            ),
        ),
    ] = LaunchConfig.rebalance


@dataclass(frozen=True, kw_only=True)
class RecipeOptions:
    TITLE: ClassVar[str] = "Recipes"

    data: Annotated[
        Path | None,
        typer.Option("--data", metavar="DIR", help="For a recipe: the data set's directory."),
    ] = None
    smoke: Annotated[
        bool, typer.Option("--smoke", help="For a recipe: train only a few steps.")
    ] = False


@dataclass(frozen=True, kw_only=True)
class SecurityOptions:
    TITLE: ClassVar[str] = "Authentication and encryption"

    token_file: Annotated[
        Path | None,
        typer.Option(
            "--token-file",
            metavar="FILE",
            help="With --join or --nnodes: a file containing the token, or the run's control.json.",
        ),
    ] = None
    tls_cert: Annotated[
        Path | None,
        typer.Option(
            "--tls-cert",
            metavar="FILE",
            help="Encrypt shoal's own connections with this PEM certificate.",
        ),
    ] = None
    tls_key: Annotated[
        Path | None,
        typer.Option(
            "--tls-key", metavar="FILE", help="Its private key, if that is in another file."
        ),
    ] = None
    tls_ca: Annotated[
        Path | None,
        typer.Option(
            "--tls-ca",
            metavar="FILE",
            help="The authority that signed every machine's certificate.",
        ),
    ] = None


@dataclass(frozen=True, kw_only=True)
class RayOptions:
    TITLE: ClassVar[str] = "Ray"

    address: Annotated[
        str | None,
        typer.Option(
            "--ray",
            metavar="HOST:PORT|auto",
            help="Run on the Ray cluster that this machine is a node of.",
        ),
    ] = None
    resources: Annotated[
        list[str] | None,
        typer.Option(
            "--ray-resource",
            metavar="NAME=AMOUNT",
            help="With --ray: a resource of each process, such as CPU=4. Repeatable.",
        ),
    ] = None

    def __post_init__(self) -> None:
        check_ray_options(self.address, self.resources)


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """All sections, in the order of ``--help``. What a first run needs comes first."""

    size: WorkerOptions
    adapter: AdapterOptions
    batch: BatchOptions
    checkpoints: CheckpointOptions
    machines: MachineOptions
    preemption: PreemptionOptions
    failures: FailureOptions
    restarts: RestartOptions
    output: OutputOptions
    training: TrainingOptions
    groups: GroupOptions
    recipe: RecipeOptions
    security: SecurityOptions
    ray: RayOptions
    torchrun: TorchrunOptions

    def __post_init__(self) -> None:
        self._check_ray()
        self._check_torchrun()

    @property
    def endpoint(self) -> tuple[str, int] | None:
        """The first machine's address, if torchrun's options name one."""
        has_address = self.torchrun.rdzv_endpoint or self.torchrun.master_addr
        if self.checkpoints.auto_resume and not has_address:
            return None  # The machines find each other through the run directory.
        return self.torchrun.find_endpoint()

    @property
    def resumes_latest(self) -> bool:
        """Whether the run to resume is known only once this machine turns out to be the supervisor."""
        checkpoints = self.checkpoints
        return checkpoints.resume and checkpoints.run_dir is None and self.endpoint is not None

    def _check_ray(self) -> None:
        if self.ray.address is None:
            return
        if self.machines.join is not None:
            raise UsageError(
                "--ray starts a new fleet, and --join adds to a running one. Omit one of them."
            )
        if self.size.shares_gpus:
            raise UsageError("Under --ray, Ray assigns the GPUs. Omit --share-gpus.")
        if self.checkpoints.bucket_url:
            raise UsageError("--ray needs a --run-dir that all nodes mount, not a URL.")

    def _check_torchrun(self) -> None:
        endpoint, torchrun, workers = self.endpoint, self.torchrun, self.size.workers
        if workers != "1" and (torchrun.nproc_per_node or (torchrun.nnodes and ":" in workers)):
            raise UsageError("--workers and torchrun's options both set the size. Omit --workers.")
        has_other_place = self.machines.join or self.ray.address or self.checkpoints.bucket_url
        if endpoint is not None and has_other_place:
            raise UsageError(
                "An endpoint for --nnodes cannot be combined with --join, --ray or a bucket. For a "
                "bucket, pass --auto-resume instead of the endpoint."
            )
