"""``shoal run``: start a fleet on this machine, or add workers to one on another machine."""

from __future__ import annotations

import contextlib
import inspect
import math
import re
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TextIO

import typer
from typer.core import TyperCommand

from shoal._support.console import LiveDisplay, echo
from shoal.cli.torchrun import UNSUPPORTED, TorchrunOptions, is_listening, share_token
from shoal.errors import UsageError

if TYPE_CHECKING:
    from shoal.launcher.config import LaunchConfig


_TORCHRUN_TOPIC = "torchrun's options, also with underscores"
_HELP_TOPICS = {
    "Run directory": "run_dir resume auto_resume checkpoint_every report",
    "Several machines": "join token_file bind advertise port coordinator_port ray ray_resource "
    "tls_cert tls_key tls_ca",
    "Groups": "groups group_by rebalance",
    "Preemption": "notice_file notice_command sigterm_is_notice drain_seconds lease_seconds",
    "Failures": "max_restarts hang_seconds gather_seconds patience join_timeout timeout script",
    "Training settings": "global_batch lr_factor seed max_steps schedule advice data smoke",
    _TORCHRUN_TOPIC: "nproc_per_node nnodes standalone rdzv_endpoint "
    "rdzv_backend rdzv_id master_addr master_port node_rank local_addr",
}
# Scripts and their libraries often have options of these names.
_COMMON_OPTIONS = (
    "--seed --resume --auto-resume --data --port --timeout --patience --groups --script --max-steps "
    "--json --report --no-report --smoke --module --global-batch --lr-factor --schedule"
)


def _option(text: str, metavar: str | None = None, **more: Any) -> Any:
    return typer.Option(metavar=metavar, help=text, **more)


def _unlimited_by_default(context: typer.Context, value: float) -> float:
    """Ignore the default join timeout, which would evict a worker in ``fleet.long_operation()``."""
    source = context.get_parameter_source("join_timeout")
    return math.inf if source is not None and source.name == "DEFAULT" else value


TrainScript = Annotated[
    Path,
    typer.Argument(
        metavar="TRAIN.PY", help="A training script, a RECIPE.toml or a name from `shoal recipes`."
    ),
]
Arguments = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[ARGS]...",
        help="Arguments for the script. A recipe takes --data DIR, --smoke, --variant NAME "
        "and --set KEY=VALUE.",
    ),
]
Workers = Annotated[
    str,
    _option(
        "Start N workers, or start MAX and continue with at least MIN. "
        "`auto` is the number of GPUs, or else of cores.",
        "N|MIN:MAX",
    ),
]
Groups = Annotated[
    int | None, _option("Split the workers into this many groups, each with its own quorum.")
]
GroupBy = Annotated[
    str,
    _option("Balance groups by size, or keep each machine's workers in one group.", "size|machine"),
]
Rebalance = Annotated[
    str,
    _option(
        "If group sizes differ by 2 or more, `leave` restarts a worker in the smallest group.",
        "never|leave",
    ),
]
RunDir = Annotated[
    Path | None,
    _option("Run directory, or an s3://, gs:// or az:// URL. Defaults to runs/TRAIN-N.", "DIR"),
]
Resume = Annotated[
    bool,
    typer.Option(
        "--resume",
        help="Resume from the latest checkpoint in --run-dir, or in the script's newest run.",
    ),
]
Script = Annotated[Path | None, _option("TOML script of joins, leaves and kills.", "FILE")]
CheckpointEvery = Annotated[float, _option("Time between checkpoints.", "SECONDS")]
Join = Annotated[
    str | None, _option("Add workers to the fleet at this control endpoint.", "HOST:PORT")
]
TokenFile = Annotated[
    Path | None,
    _option(
        "With --join or --nnodes: a file containing the token, or the run's control.json.", "FILE"
    ),
]
Bind = Annotated[str, _option("Address to listen on.", "ADDRESS")]
Advertise = Annotated[str, _option("Address that other machines use to reach this one.", "ADDRESS")]
Port = Annotated[int, _option("Port of the control endpoint. 0 picks a free port.")]
CoordinatorPort = Annotated[int, _option("Has no effect. Quorums use --port.")]
TlsCert = Annotated[
    Path | None, _option("Encrypt shoal's own connections with this PEM certificate.", "FILE")
]
TlsKey = Annotated[Path | None, _option("Its private key, if that is in another file.", "FILE")]
TlsCa = Annotated[
    Path | None, _option("The authority that signed every machine's certificate.", "FILE")
]
MaxRestarts = Annotated[int, _option("Maximum restarts without training progress.")]
HangSeconds = Annotated[float, _option("Kill a worker that makes no progress for this long.")]
GatherSeconds = Annotated[
    float, _option("Time to wait for all workers at startup or, with --join, for the supervisor.")
]
DrainSeconds = Annotated[
    float, _option("Time that workers get to leave gracefully before they are killed.")
]
Patience = Annotated[
    float, _option("Seconds to wait with fewer than MIN workers before a resumable stop.")
]
JoinTimeout = Annotated[
    float,
    _option(
        "Seconds after which a majority forms a quorum without its busy workers. Applies only "
        "if you pass it.",
        callback=_unlimited_by_default,
        show_default=False,
    ),
]
Timeout = Annotated[
    list[str] | None,
    _option(
        "Set a timeout: heartbeat, connect, silent-peer, exchange, heal or transfer-idle. "
        "Repeatable.",
        "NAME=SECONDS",
    ),
]
LeaseSeconds = Annotated[
    float,
    _option("A machine that shares the run directory replaces a supervisor silent for this long."),
]
NoticeFile = Annotated[
    Path | None,
    _option(
        "Creating this file is a preemption notice: this machine leaves, and the others continue.",
        "FILE",
        envvar="SHOAL_NOTICE_FILE",
    ),
]
NoticeCommand = Annotated[
    str | None,
    _option("Run this every second. Its exit code 0 is a preemption notice.", "COMMAND"),
]
SigtermIsNotice = Annotated[
    bool,
    typer.Option("--sigterm-is-notice", help="Treat SIGTERM as a preemption notice, not a stop."),
]
AutoResume = Annotated[
    bool,
    typer.Option(
        "--auto-resume", help="Start the run in --run-dir, or resume or join it if it exists."
    ),
]
Data = Annotated[Path | None, _option("For a recipe: the data set's directory.", "DIR")]
Smoke = Annotated[bool, typer.Option("--smoke", help="For a recipe: train only a few steps.")]
AdviceStudy = Annotated[
    Path | None,
    _option(
        "Take the learning rates and batch size from a study or its URL, and report its goal.",
        "STUDY",
    ),
]
Report = Annotated[bool, typer.Option("--report/--no-report", help="Write report.html at the end.")]
AsJson = Annotated[
    bool, typer.Option("--json", help="Print the summary as JSON and send logs to stderr.")
]
RayAddress = Annotated[
    str | None, _option("Run on the Ray cluster that this machine is a node of.", "HOST:PORT|auto")
]
RayResources = Annotated[
    list[str] | None,
    _option("With --ray: a resource of each process, such as CPU=4. Repeatable.", "NAME=AMOUNT"),
]
GlobalBatch = Annotated[
    int | None, _option("Use this global batch instead of the script's batch policy.", "SAMPLES")
]
LrFactor = Annotated[float | None, _option("Multiply the script's learning rates.", "FACTOR")]
Seed = Annotated[
    int | None, _option("Use this as the start seed and as the seed of shoal.init.", "N")
]
IsModule = Annotated[
    bool, typer.Option("--module", "-m", help="TRAIN.PY is a module's name, as with python -m.")
]
MaxSteps = Annotated[
    int | None, _option("Train this many steps instead of the script's epochs or steps.", "N")
]
ScheduleFile = Annotated[
    Path | None,
    _option("Spread the learning rates that `shoal advise` recorded over --max-steps.", "FILE"),
]
AllOutput = Annotated[
    bool,
    typer.Option("--all-output", help="Also show the other workers' output, after their ranks."),
]
NoFork = Annotated[
    bool,
    typer.Option("--no-fork", help="Start each worker in a new interpreter instead of forking it."),
]
NprocPerNode = Annotated[
    str | None, _option("A fixed number of workers on each machine.", "N|gpu|cpu|auto")
]
Nnodes = Annotated[
    str | None,
    _option(
        "Number of machines. Run the same command on each, with the same SHOAL_TOKEN.", "N|MIN:MAX"
    ),
]
Standalone = Annotated[bool, typer.Option("--standalone", help="Use one machine, as by default.")]
RdzvEndpoint = Annotated[
    str | None,
    _option(
        "The machine with this address supervises the run, and the others join it.", "HOST:PORT"
    ),
]
RdzvBackend = Annotated[str | None, _option("Accepted, and not needed.", "c10d|static")]
RdzvId = Annotated[str | None, _option("Only machines with the same id can join.", "ID")]
MasterAddr = Annotated[str | None, _option("The host of --rdzv-endpoint.", "HOST")]
MasterPort = Annotated[int | None, _option("The port of --master-addr, 29500 by default.", "PORT")]
NodeRank = Annotated[
    int | None,
    _option("Node 0 supervises. The others get their ranks in the order in which they join.", "N"),
]
LocalAddr = Annotated[str | None, _option("With several machines: --advertise.", "ADDRESS")]


def check_ray_options(address: str | None, resources: list[str] | None) -> None:
    if resources and address is None:
        raise UsageError("--ray-resource requires --ray ADDRESS.")


def run(
    train_script: TrainScript,
    arguments: Arguments = None,
    workers: Workers = "1",
    groups: Groups = None,
    group_by: GroupBy = "size",
    rebalance: Rebalance = "never",
    run_dir: RunDir = None,
    resume: Resume = False,
    script: Script = None,
    checkpoint_every: CheckpointEvery = 60.0,
    join: Join = None,
    token_file: TokenFile = None,
    bind: Bind = "127.0.0.1",
    advertise: Advertise = "",
    port: Port = 0,
    coordinator_port: CoordinatorPort = 0,
    max_restarts: MaxRestarts = 10,
    hang_seconds: HangSeconds = 60.0,
    gather_seconds: GatherSeconds = 120.0,
    drain_seconds: DrainSeconds = 60.0,
    patience: Patience = 300.0,
    join_timeout: JoinTimeout = 30.0,
    timeout: Timeout = None,
    notice_file: NoticeFile = None,
    report: Report = True,
    as_json: AsJson = False,
    data: Data = None,
    smoke: Smoke = False,
    advice: AdviceStudy = None,
    lease_seconds: LeaseSeconds = 10.0,
    ray: RayAddress = None,
    ray_resource: RayResources = None,
    global_batch: GlobalBatch = None,
    lr_factor: LrFactor = None,
    seed: Seed = None,
    max_steps: MaxSteps = None,
    is_module: IsModule = False,
    auto_resume: AutoResume = False,
    notice_command: NoticeCommand = None,
    sigterm_is_notice: SigtermIsNotice = False,
    all_output: AllOutput = False,
    no_fork: NoFork = False,
    nproc_per_node: NprocPerNode = None,
    nnodes: Nnodes = None,
    standalone: Standalone = False,
    rdzv_endpoint: RdzvEndpoint = None,
    rdzv_backend: RdzvBackend = None,
    rdzv_id: RdzvId = None,
    master_addr: MasterAddr = None,
    master_port: MasterPort = None,
    node_rank: NodeRank = None,
    local_addr: LocalAddr = None,
    tls_cert: TlsCert = None,
    tls_key: TlsKey = None,
    tls_ca: TlsCa = None,
    schedule: ScheduleFile = None,
) -> None:
    """Run a training script on a fleet of workers and replace those that fail.

    Ctrl-C or SIGTERM stops the workers gracefully (exit code 75). A second Ctrl-C kills them (130).
    """
    from shoal._support.urls import parse_url
    from shoal.distributed.control.http import join_address
    from shoal.distributed.control.overrides import RunOverrides
    from shoal.distributed.control.security import enable_tls
    from shoal.distributed.elastic.timeouts import parse_timeouts
    from shoal.launcher.config import choose_hash_seed
    from shoal.launcher.rundir import latest_dir

    check_ray_options(ray, ray_resource)
    enable_tls(tls_cert, tls_key, tls_ca)
    if ray is not None and join is not None:
        raise UsageError(
            "--ray starts a new fleet, and --join adds to a running one. Omit one of them."
        )
    overrides = RunOverrides(
        global_batch=global_batch, lr_factor=lr_factor, seed=seed, max_steps=max_steps
    )
    if schedule is not None:
        from shoal.scaling.recorded import RecordedSchedule

        if not (global_batch and max_steps):
            raise UsageError("--schedule needs --global-batch and --max-steps.")
        overrides = replace(overrides, schedule=RecordedSchedule.read(schedule).to_dict())
    if join is not None and overrides.to_dict():
        raise UsageError(
            "Workers added with --join take --global-batch, --lr-factor, --seed and --max-steps "
            "from the running fleet. Omit them."
        )
    torchrun = TorchrunOptions(
        nproc_per_node=nproc_per_node,
        nnodes=nnodes,
        standalone=standalone,
        rdzv_endpoint=rdzv_endpoint,
        rdzv_backend=rdzv_backend,
        master_addr=master_addr,
        master_port=master_port,
        node_rank=node_rank,
        local_addr=local_addr,
    )
    # With --auto-resume, the machines find each other through the run directory.
    has_address = rdzv_endpoint or master_addr
    endpoint = torchrun.find_endpoint() if has_address or not auto_resume else None
    if workers != "1" and (nproc_per_node or (nnodes and ":" in workers)):
        raise UsageError("--workers and torchrun's options both set the size. Omit --workers.")
    if endpoint is not None and (join or ray or parse_url(run_dir or "")):
        raise UsageError(
            "An endpoint for --nnodes cannot be combined with --join, --ray or a bucket. For a bucket, "
            "pass --auto-resume instead of the endpoint."
        )
    recipe_options = ([f"--data={data}"] if data else []) + (["--smoke"] if smoke else [])
    config = _build_config(
        workers,
        script,
        recipe_options,
        train_script=train_script,
        module=str(train_script) if is_module else None,
        arguments=tuple(arguments or ()),
        run_dir=run_dir,
        groups=groups,
        group_by=group_by,
        rebalance=rebalance,
        resume=resume and (endpoint is None or run_dir is not None),
        bind=bind,
        advertise=advertise,
        port=port,
        join_timeout_seconds=join_timeout,
        timeouts=parse_timeouts(timeout or ()),
        gather_seconds=gather_seconds,
        patience_seconds=patience,
        hang_seconds=hang_seconds,
        drain_seconds=drain_seconds,
        max_restarts=max_restarts,
        checkpoint_seconds=checkpoint_every,
        lease_seconds=lease_seconds,
        notice_file=notice_file,
        notice_command=notice_command,
        sigterm_is_notice=sigterm_is_notice,
        auto_resume=auto_resume,
        overrides=overrides,
        hash_seed=choose_hash_seed(overrides.seed),
        shows_all_output=all_output,
        forks=not no_fork,
    )
    config = torchrun.apply(config)
    if config.runner is None and ("--help" in config.arguments or config.arguments == ("-h",)):
        raise typer.Exit(subprocess.call([config.python, *config.command]))
    _warn_of_misplaced_options(config)
    if advice is not None:
        config = _follow_advice(config, advice, is_joining=join is not None)
    if join is not None and groups is not None:
        raise UsageError(
            "The running fleet assigns groups to workers added with --join. Omit --groups."
        )
    launch = partial(
        _launch,
        token_file=None if endpoint else token_file,
        as_json=as_json,
        report=report,
        ray=ray,
        ray_resources=ray_resource or [],
    )
    if endpoint is None:
        raise typer.Exit(launch(config, join))
    share_token(token_file, rdzv_id)
    supervisor = torchrun.place_supervisor(config, *endpoint)
    if supervisor is not None and resume and run_dir is None:
        # Only the supervisor's machine has a run to resume.
        found = latest_dir(Path(f"{config.module}.py") if config.module else config.train_script)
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


def _warn_of_misplaced_options(config: LaunchConfig) -> None:
    """Point out shoal's options after the script's name, unless the script seems to have them too."""
    if config.runner is not None:
        return
    names = {f"--{name}".replace("_", "-") for name in inspect.signature(run).parameters}
    names -= set(_COMMON_OPTIONS.split())
    for argument in config.arguments:
        option = argument.partition("=")[0]
        if option.replace("_", "-") in names:
            word = re.sub("[-_]", "[-_]", option[2:])
            if not re.search(f"--{word}\\b", config.train_script.read_text(errors="replace")):
                echo(
                    f"shoal: {option} follows the script's name, so it goes to the script. If you meant "
                    "shoal's option, put it before the script.",
                    err=True,
                )


def _build_config(
    workers: str, script: Path | None, recipe_options: list[str], **fields: Any
) -> LaunchConfig:
    from shoal._support.urls import parse_url
    from shoal.distributed.control import event_script as scripts
    from shoal.launcher import rundir
    from shoal.launcher.config import LaunchConfig, parse_workers
    from shoal.launcher.worker.module_main import find_module_file
    from shoal.study.recipes.config import WORKER_SCRIPT, is_recipe, parse_command

    if module := fields.get("module"):
        fields["train_script"] = find_module_file(module)
        if fields["train_script"] is None:
            raise UsageError(
                f"-m {module}: no such module. Run from the directory that holds the package, or "
                "install it. A package needs a __main__.py."
            )
    if re.fullmatch(r"python[\d.]*|torchrun", fields["train_script"].name):
        raise UsageError(
            f"Omit {fields['train_script']}. The script's name follows shoal's options."
        )
    if is_recipe(fields["train_script"]):
        fields["arguments"] += tuple(recipe_options)
        parse_command(str(fields["train_script"]), fields["arguments"])
        fields["runner"] = WORKER_SCRIPT
    elif recipe_options:
        raise UsageError(
            "--data and --smoke are for recipes. Put a script's options after its name."
        )
    start, minimum, maximum = parse_workers(workers)
    fields["events"] = scripts.load(script) if script is not None else ()
    fields["bucket_url"] = parse_url(fields["run_dir"] or "") or ""
    if fields["auto_resume"]:
        if fields["run_dir"] is None:
            raise UsageError("--auto-resume needs --run-dir, which says what run to continue.")
        fields["resume"] = rundir.contains_run(fields["run_dir"])
    if fields["run_dir"] is None:
        find = rundir.latest_dir if fields["resume"] else rundir.default_dir
        fields["run_dir"] = find(Path(f"{module}.py") if module else fields["train_script"])
    return LaunchConfig(start=start, minimum=minimum, maximum=maximum, **fields)


def _follow_advice(config: LaunchConfig, study: Path, *, is_joining: bool) -> LaunchConfig:
    from shoal.cli.advise import advise_script, apply_advice
    from shoal.launcher.storage.bucket.copy import fetch_study

    if config.runner is None:
        if is_joining or (config.resume and config.with_stored_fields().overrides.goal):
            return config  # The run keeps the overrides that it began with.
        command = [str(config.train_script), *config.arguments]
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
    token_file: Path | None,
    as_json: bool,
    report: bool,
    ray: str | None,
    ray_resources: list[str],
) -> int:
    from shoal.launcher.node import run_node
    from shoal.launcher.outputs.summary import to_json
    from shoal.launcher.rundir import read_token

    stream = sys.stderr if as_json else sys.stdout
    on_finish = partial(_write_report, stream) if report else None
    if ray is not None and config.bucket_url:
        raise UsageError("--ray needs a --run-dir that all nodes mount, not a URL.")
    if ray is None:
        has_token = address is not None and not config.bucket_url  # A bucket's lease has it.
        join = None if address is None else (address, read_token(token_file) if has_token else "")
        result = run_node(config, stream, join=join, on_finish=on_finish)
    else:
        from shoal.launcher.ray.workers import run_on_ray

        result = run_on_ray(config, stream, ray, ray_resources, on_finish)
    # A closed pipe must not change the exit code.
    with contextlib.suppress(OSError):
        if as_json and result.summary is not None:
            echo(to_json(result.summary))
        elif result.summary_path is not None:
            _list_results(result.summary_path.parent, config.bucket_url)
    return result.exit_code


def _is_in_bucket(url: str, key: str) -> bool:
    """A primary on another machine uploads the model itself."""
    from shoal._support.bucket import Bucket, BucketError

    with contextlib.suppress(BucketError):
        return bool(url) and key in Bucket(url).list()
    return False


def _list_results(run_dir: Path, bucket_url: str) -> None:
    results = {
        "summary": "summary.json",
        "model": "model.safetensors",
        "report": "report.html",
        "logs": "logs",
    }
    for label, name in results.items():
        if (run_dir / name).exists() or (label == "model" and _is_in_bucket(bucket_url, name)):
            echo(f"{label}: {bucket_url.rstrip('/') or run_dir}/{name}")


def _write_report(stream: TextIO, run_dir: Path) -> None:
    """Write report.html. A failure here must not change the run's exit code."""
    try:
        from shoal.report import write_run_report

        write_run_report(run_dir)
        return
    except ImportError as error:
        reason = f"{error}. Run `pip install 'shoal[report]'`, then `shoal report {run_dir}`."
    except KeyboardInterrupt:
        reason = f"interrupted. Run `shoal report {run_dir}` to write it."
    except Exception as error:
        reason = f"{type(error).__name__}: {error}"
    LiveDisplay(stream).print(f"Could not write report.html: {reason}")


class _RunCommand(TyperCommand):
    """Lists the options by topic in ``--help``, and understands torchrun's spellings."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        for parameter in self.params:
            if parameter.name in _HELP_TOPICS[_TORCHRUN_TOPIC].split():
                parameter.envvar = f"PET_{parameter.name}".upper()  # as Kubeflow sets them
        takes_value = {
            name: not vars(parameter).get("is_flag")
            for parameter in self.params
            for name in parameter.opts + parameter.secondary_opts
        }
        args, index = list(args), 0
        while index < len(args) and args[index].startswith("-") and args[index] != "--":
            given, equals, value = args[index].partition("=")
            name = given.replace("_", "-")
            if name in UNSUPPORTED:
                raise UsageError(f"torchrun's {given} is not supported. {UNSUPPORTED[name]}.")
            args[index] = name + equals + value
            index += 1 + (takes_value.get(name, False) and not equals)
        return super().parse_args(ctx, args)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        for parameter in self.params:
            for topic, names in _HELP_TOPICS.items():
                if parameter.name in names.split():
                    vars(parameter)["rich_help_panel"] = topic
        super().format_help(ctx, formatter)


def register(app: typer.Typer) -> None:
    # Options after the script's name belong to the script.
    app.command("run", cls=_RunCommand, context_settings={"allow_interspersed_args": False})(run)
