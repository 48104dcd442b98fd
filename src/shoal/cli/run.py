"""``shoal run``: start a fleet on this machine, or add workers to one on another machine."""

from __future__ import annotations

import contextlib
import math
import re
import subprocess
import sys
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, TextIO

import typer

from shoal._support.console import LiveDisplay, echo
from shoal._support.masking import showing_results
from shoal.cli.options import add_batch_policy
from shoal.cli.program import TrainingProgram, find_program
from shoal.cli.run_options import RunOptions
from shoal.cli.sections import SectionedCommand
from shoal.cli.torchrun import UNSUPPORTED, is_listening, parse_signals, share_token
from shoal.distributed.control import event_script
from shoal.distributed.control.http import join_address
from shoal.distributed.control.overrides import RunOverrides, parse_growth
from shoal.distributed.control.security import enable_tls
from shoal.distributed.elastic.timeouts import parse_timeouts
from shoal.errors import UsageError
from shoal.frameworks.command import RunCommand
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig, choose_hash_seed, count_gpus, parse_workers
from shoal.launcher.size_placeholders import ACCUMULATION, WORKERS

# Scripts and their libraries often have options of these names.
_COMMON_OPTIONS = (
    "--seed --resume --auto-resume --data --port --timeout --patience --groups --script --max-steps "
    "--json --report --no-report --smoke --module -m --global-batch --lr-factor --schedule "
    "--resume-from --scaling --local-batch --sync --world-size"
)
_TYPED_OPTIONS = "shoal.typed_options"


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
) -> None:
    """Run a training script on a fleet of workers and replace those that fail.

    An unedited Hugging Face trainer, a ported DDP script, and a resume:

        shoal run --workers 4 --adapt transformers train.py
        shoal run --workers 1:4 --batch-policy split:128 ported.py --epochs 3
        shoal run --workers 2 --adapt transformers --resume train.py

    Ctrl-C, SIGTERM, SIGUSR1 or SIGUSR2 stops the workers gracefully (exit code 75).
    A second Ctrl-C kills them (130).
    """
    options: RunOptions = context.obj
    enable_tls(options.security.tls_cert, options.security.tls_key, options.security.tls_ca)
    program = find_program(
        train_script,
        arguments,
        is_module=options.adapter.is_module,
        data=options.recipe.data,
        smoke=options.recipe.smoke,
        adapt=options.adapter.adapt,
    )
    config = build_config(context, options, program)
    if config.runner is None and ("--help" in config.arguments or config.arguments == ("-h",)):
        raise typer.Exit(subprocess.call([config.python, *config.command]))

    _warn_of_misplaced_options(context, config)
    is_joining = options.machines.join is not None
    if not (is_joining or config.resume or options.resumes_latest):
        config = config.check_batch_split()  # The others may get their options from the run.
        _warn_of_unfilled_placeholders(config)
    if options.training.advice is not None:
        config = _follow_advice(config, options.training.advice, is_joining=is_joining)

    if options.endpoint is not None:
        raise typer.Exit(_launch_at_endpoint(config, options, options.endpoint))
    token_file = options.security.token_file
    raise typer.Exit(_launch(config, options.machines.join, options=options, token_file=token_file))


# The settings


def build_config(
    context: typer.Context, options: RunOptions, program: TrainingProgram
) -> LaunchConfig:
    """Return the launcher's settings, or raise ``UsageError``."""
    size, checkpoints, machines = options.size, options.checkpoints, options.machines
    preemption, failures, restarts = options.preemption, options.failures, options.restarts
    overrides = _build_overrides(options)
    start, minimum, maximum = parse_workers(size.workers)
    events = event_script.load(failures.script) if failures.script else ()
    run_dir, resume = _choose_run(options, program)
    # The default join timeout is ignored, because it would evict a worker in `fleet.long_operation()`.
    join_seconds = failures.join_timeout if _is_given(context, "join_timeout") else math.inf
    config = LaunchConfig(
        train_script=program.train_script,
        module=program.module,
        runner=program.runner,
        arguments=program.arguments,
        start=start,
        minimum=minimum,
        maximum=maximum,
        gather_seconds=size.gather_seconds,
        forks=not size.no_fork,
        shared_gpus=count_gpus() if size.shares_gpus else 0,
        run_dir=run_dir,
        resume=resume,
        bucket_url=checkpoints.bucket_url,
        auto_resume=checkpoints.auto_resume,
        checkpoint_seconds=checkpoints.checkpoint_seconds,
        is_checkpoint_interval_given=_is_given(context, "checkpoint_seconds"),
        bind=machines.bind,
        advertise=machines.advertise,
        port=machines.port,
        gather_machines=machines.gather_machines,
        drain_seconds=preemption.drain_seconds,
        is_drain_given=_is_given(context, "drain_seconds"),
        notice_file=preemption.notice_file,
        notice_command=preemption.notice_command,
        sigterm_is_notice=preemption.sigterm_is_notice,
        events=events,
        max_restarts=failures.max_restarts,
        is_max_restarts_given=_is_given(context, "max_restarts"),
        hang_seconds=failures.hang_seconds,
        patience_seconds=failures.patience_seconds,
        join_timeout_seconds=join_seconds,
        timeouts=parse_timeouts(failures.timeout or ()),
        lease_seconds=failures.lease_seconds,
        resume_arguments=restarts.resume_arguments,
        resume_pattern=restarts.resume_pattern,
        trusts_pattern=restarts.trusts_pattern,
        local_batch=restarts.local_batch,
        shows_all_output=options.output.shows_all_output,
        groups=options.groups.count,
        group_by=options.groups.group_by,
        rebalance=options.groups.rebalance,
        signals_to_handle=parse_signals(options.torchrun.signals_to_handle),
        overrides=overrides,
        hash_seed=choose_hash_seed(overrides.seed),
        user_command=RunCommand(
            options=context.meta.get(_TYPED_OPTIONS, ()), program=program.words
        ),
    )
    # The replica size is checked against the number of workers, which torchrun's flags may set.
    config = options.torchrun.apply(config)
    if size.replica_size is None:
        return config
    return replace(config, replica_size=size.replica_size, is_replica_size_given=True)


def _is_given(context: typer.Context, parameter: str) -> bool:
    source = context.get_parameter_source(parameter)
    return source is None or source.name != "DEFAULT"


def _choose_run(options: RunOptions, program: TrainingProgram) -> tuple[Path, bool]:
    """Return the run directory, and whether it is resumed."""
    checkpoints = options.checkpoints
    resume = checkpoints.resume and not options.resumes_latest
    if checkpoints.run_dir is None:
        find = rundir.latest_dir if resume else rundir.default_dir
        return find(_name_script(program.train_script, program.module)), resume
    if checkpoints.auto_resume:
        resume = rundir.contains_run(checkpoints.run_dir)
    return checkpoints.run_dir, resume


def _name_script(script: Path, module: str | None) -> Path:
    """Return the path after which the run directory is named."""
    return Path(f"{module}.py") if module else script


def _build_overrides(options: RunOptions) -> RunOverrides:
    batch, training = options.batch, options.training
    overrides = RunOverrides(
        global_batch=batch.global_batch,
        batch_growth=None if batch.batch_growth is None else parse_growth(batch.batch_growth),
        scaling=batch.scaling,
        sync=batch.sync,
        lr_factor=training.lr_factor,
        seed=training.seed,
        max_steps=training.max_steps,
        adapt=options.adapter.adapt,
        world_size=options.size.world_size,
    )
    overrides = add_batch_policy(overrides, batch.batch_policy)
    if batch.sync is not None:
        has_advice = training.advice is not None or training.schedule is not None
        _check_sync(batch.sync, has_advice=has_advice)
    if training.schedule is not None:
        overrides = _add_schedule(overrides, training.schedule)
    return overrides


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


# The launch


def _launch_at_endpoint(
    config: LaunchConfig, options: RunOptions, endpoint: tuple[str, int]
) -> int:
    """As under torchrun, all machines run the same command. One supervises, and the others join it."""
    torchrun = options.torchrun
    share_token(options.security.token_file, torchrun.rdzv_id)
    supervisor = torchrun.place_supervisor(config, *endpoint)
    if supervisor is not None and options.resumes_latest:
        found = rundir.latest_dir(_name_script(config.train_script, config.module))
        supervisor = replace(supervisor, resume=True, run_dir=found)
    if supervisor is not None and torchrun.node_rank == 0:
        return _launch(supervisor, None, options=options)
    if supervisor is not None and not is_listening(*endpoint):
        try:
            return _launch(supervisor, None, options=options)
        except UsageError:
            # Another launcher on this machine may have been faster.
            if not is_listening(*endpoint):
                raise
    return _launch(config, join_address(*endpoint), options=options)


def _launch(
    config: LaunchConfig,
    address: str | None,
    *,
    options: RunOptions,
    token_file: Path | None = None,
) -> int:
    """Supervise the run, or join the one at ``address``. Return the exit code."""
    from shoal.launcher.node import run_node
    from shoal.launcher.outputs.summary import to_json

    output, ray = options.output, options.ray
    stream = sys.stderr if output.as_json else sys.stdout
    write_report = partial(_write_report, stream, bucket_url=config.bucket_url)
    on_finish = write_report if output.report else None
    if ray.address is None:
        has_token = address is not None and not config.bucket_url  # A bucket's lease has it.
        token = rundir.read_token(token_file) if has_token else ""
        join = None if address is None else (address, token)
        result = run_node(config, stream, join=join, on_finish=on_finish)
    else:
        from shoal.launcher.ray.workers import run_on_ray

        result = run_on_ray(config, stream, ray.address, ray.resources or [], on_finish)
    # A closed pipe must not change the exit code.
    with contextlib.suppress(OSError), showing_results():
        if output.as_json and result.summary is not None:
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


# The parser


class _RunCommand(SectionedCommand):
    """Understands torchrun's spellings."""

    OPTIONS = RunOptions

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
