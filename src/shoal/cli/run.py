"""``shoal run``: start a fleet on this machine, or add workers to one on another machine.

An option is a field of a settings class, which gives its type and default, and a row of ``options.toml``,
which gives its help. The command's signature is built from the two.
"""

from __future__ import annotations

import contextlib
import math
import re
import subprocess
import sys
from dataclasses import dataclass, fields, replace
from functools import partial
from inspect import Parameter, Signature
from pathlib import Path
from typing import Annotated, Any, TextIO, get_type_hints

import typer
from typer.core import TyperCommand

from shoal._support.console import LiveDisplay, echo
from shoal._support.urls import parse_url
from shoal.cli.options import COMMANDS, with_options
from shoal.cli.torchrun import UNSUPPORTED, TorchrunOptions, is_listening, share_token
from shoal.distributed.control import event_script
from shoal.distributed.control.http import join_address
from shoal.distributed.control.overrides import RunOverrides
from shoal.distributed.control.security import enable_tls
from shoal.distributed.elastic.timeouts import parse_timeouts
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig, choose_hash_seed, parse_workers
from shoal.launcher.worker.module_main import find_module_file

_ROWS = COMMANDS["run"]
# Scripts and their libraries often have options of these names.
_COMMON_OPTIONS = (
    "--seed --resume --auto-resume --data --port --timeout --patience --groups --script --max-steps "
    "--json --report/--no-report --smoke --module -m --global-batch --lr-factor --schedule"
)


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """The options that this command interprets itself. All others reach their settings as given."""

    train_script: Path
    arguments: list[str] | None = None
    is_module: bool = False
    workers: str = "1"
    no_fork: bool = False
    run_dir: Path | None = None
    report: bool = True
    as_json: bool = False
    script: Path | None = None
    join_timeout: float = 30.0
    timeout: list[str] | None = None
    join: str | None = None
    token_file: Path | None = None
    coordinator_port: int = 0
    ray: str | None = None
    ray_resource: list[str] | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    tls_ca: Path | None = None
    data: Path | None = None
    smoke: bool = False
    advice: Path | None = None
    schedule: Path | None = None


# An option belongs to the first of these that has a field of its name.
_SETTINGS = (RunOptions, TorchrunOptions, RunOverrides, LaunchConfig)
# `shoal study run` has these options too.
RayAddress = Annotated[
    str | None, typer.Option(metavar="HOST:PORT|auto", help=_ROWS["ray"]["help"])
]
RayResources = Annotated[
    list[str] | None, typer.Option(metavar="NAME=AMOUNT", help=_ROWS["ray_resource"]["help"])
]


def _take_fields(settings: type, given: dict[str, Any]) -> dict[str, Any]:
    """Remove the values of a class's fields from ``given``, and return them."""
    return {item.name: given.pop(item.name) for item in fields(settings) if item.name in given}


def check_ray_options(address: str | None, resources: list[str] | None) -> None:
    if resources and address is None:
        raise UsageError("--ray-resource requires --ray ADDRESS.")


def run(context: typer.Context, **given: Any) -> None:
    """Run a training script on a fleet of workers and replace those that fail.

    Ctrl-C or SIGTERM stops the workers gracefully (exit code 75). A second Ctrl-C kills them (130).
    """
    options = RunOptions(**_take_fields(RunOptions, given))
    torchrun = TorchrunOptions(**_take_fields(TorchrunOptions, given))
    join = options.join
    check_ray_options(options.ray, options.ray_resource)
    enable_tls(options.tls_cert, options.tls_key, options.tls_ca)
    if options.ray is not None and join is not None:
        raise UsageError(
            "--ray starts a new fleet, and --join adds to a running one. Omit one of them."
        )
    overrides = _complete_overrides(RunOverrides(**_take_fields(RunOverrides, given)), options)
    endpoint = _find_endpoint(options, torchrun, auto_resume=given["auto_resume"])
    # Only the supervisor's machine has a run to resume, and it is not known yet.
    resumes_latest = given["resume"] and endpoint is not None and options.run_dir is None
    given["resume"] &= not resumes_latest
    # The default join timeout is ignored, because it would evict a worker in `fleet.long_operation()`.
    source = context.get_parameter_source("join_timeout")
    is_unlimited = source is not None and source.name == "DEFAULT"
    config = build_config(
        options,
        join_timeout_seconds=math.inf if is_unlimited else options.join_timeout,
        timeouts=parse_timeouts(options.timeout or ()),
        overrides=overrides,
        hash_seed=choose_hash_seed(overrides.seed),
        forks=not options.no_fork,
        **given,
    )
    config = torchrun.apply(config)
    if config.runner is None and ("--help" in config.arguments or config.arguments == ("-h",)):
        raise typer.Exit(subprocess.call([config.python, *config.command]))
    _warn_of_misplaced_options(config)
    if options.advice is not None:
        config = _follow_advice(config, options.advice, is_joining=join is not None)
    if join is not None and config.groups is not None:
        raise UsageError(
            "The running fleet assigns groups to workers added with --join. Omit --groups."
        )
    if endpoint is None:
        raise typer.Exit(_launch(config, join, options=options))
    share_token(options.token_file, torchrun.rdzv_id)
    launch = partial(_launch, options=replace(options, token_file=None))
    supervisor = torchrun.place_supervisor(config, *endpoint)
    if supervisor is not None and resumes_latest:
        found = rundir.latest_dir(_name_script(config.train_script, config.module))
        supervisor = replace(supervisor, resume=True, run_dir=found)
    if supervisor is not None and torchrun.node_rank == 0:
        raise typer.Exit(launch(supervisor, None))
    if supervisor is not None and not is_listening(*endpoint):
        try:
            raise typer.Exit(launch(supervisor, None))
        except UsageError:
            # Another launcher on this machine may have been faster.
            if not is_listening(*endpoint):
                raise
    raise typer.Exit(launch(config, join_address(*endpoint)))


def _complete_overrides(overrides: RunOverrides, options: RunOptions) -> RunOverrides:
    if options.schedule is not None:
        from shoal.scaling.recorded import RecordedSchedule

        if not (overrides.global_batch and overrides.max_steps):
            raise UsageError("--schedule needs --global-batch and --max-steps.")
        overrides = replace(overrides, schedule=RecordedSchedule.read(options.schedule).to_dict())
    if options.join is not None and overrides.to_dict():
        raise UsageError(
            "Workers added with --join take --global-batch, --lr-factor, --seed and --max-steps "
            "from the running fleet. Omit them."
        )
    return overrides


def _find_endpoint(
    options: RunOptions, torchrun: TorchrunOptions, *, auto_resume: bool
) -> tuple[str, int] | None:
    """Return the first machine's address if torchrun's options name one, and refuse their conflicts."""
    # With --auto-resume, the machines find each other through the run directory.
    has_address = torchrun.rdzv_endpoint or torchrun.master_addr
    endpoint = torchrun.find_endpoint() if has_address or not auto_resume else None
    workers = options.workers
    if workers != "1" and (torchrun.nproc_per_node or (torchrun.nnodes and ":" in workers)):
        raise UsageError("--workers and torchrun's options both set the size. Omit --workers.")
    if endpoint is not None and (options.join or options.ray or parse_url(options.run_dir or "")):
        raise UsageError(
            "An endpoint for --nnodes cannot be combined with --join, --ray or a bucket. For a "
            "bucket, pass --auto-resume instead of the endpoint."
        )
    return endpoint


def _warn_of_misplaced_options(config: LaunchConfig) -> None:
    """Point out shoal's options after the script's name, unless the script seems to have them too."""
    if config.runner is not None:
        return
    names = {flag for row in _ROWS.values() for flag in row.get("flag", "").split()}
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


def build_config(options: RunOptions, **settings: Any) -> LaunchConfig:
    """Find the script or recipe and the run directory. ``settings`` are the result's other fields."""
    module = str(options.train_script) if options.is_module else None
    script = find_module_file(module) if module else options.train_script
    if script is None:
        raise UsageError(
            f"-m {module}: no such module. Run from the directory that holds the package, or "
            "install it. A package needs a __main__.py."
        )
    if re.fullmatch(r"python[\d.]*|torchrun", script.name):
        raise UsageError(f"Omit {script}. The script's name follows shoal's options.")
    for_recipe = [f"--data={options.data}"] if options.data else []
    for_recipe += ["--smoke"] if options.smoke else []
    settings["arguments"] = (*(options.arguments or ()), *for_recipe)
    if _is_recipe(script):
        from shoal.study.recipes.config import WORKER_SCRIPT, parse_command

        parse_command(str(script), settings["arguments"])
        settings["runner"] = WORKER_SCRIPT
    elif for_recipe:
        raise UsageError(
            "--data and --smoke are for recipes. Put a script's options after its name."
        )
    settings["start"], settings["minimum"], settings["maximum"] = parse_workers(options.workers)
    settings["events"] = event_script.load(options.script) if options.script else ()
    run_dir = options.run_dir
    settings["bucket_url"] = parse_url(run_dir or "") or ""
    if settings.get("auto_resume"):
        if run_dir is None:
            raise UsageError("--auto-resume needs --run-dir, which says what run to continue.")
        settings["resume"] = rundir.contains_run(run_dir)
    if run_dir is None:
        find = rundir.latest_dir if settings["resume"] else rundir.default_dir
        run_dir = find(_name_script(script, module))
    return LaunchConfig(train_script=script, module=module, run_dir=run_dir, **settings)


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


def _launch(config: LaunchConfig, address: str | None, *, options: RunOptions) -> int:
    from shoal.launcher.node import run_node
    from shoal.launcher.outputs.summary import to_json

    stream = sys.stderr if options.as_json else sys.stdout
    on_finish = partial(_write_report, stream) if options.report else None
    if options.ray is not None and config.bucket_url:
        raise UsageError("--ray needs a --run-dir that all nodes mount, not a URL.")
    if options.ray is None:
        has_token = address is not None and not config.bucket_url  # A bucket's lease has it.
        token = rundir.read_token(options.token_file) if has_token else ""
        join = None if address is None else (address, token)
        result = run_node(config, stream, join=join, on_finish=on_finish)
    else:
        from shoal.launcher.ray.workers import run_on_ray

        result = run_on_ray(config, stream, options.ray, options.ray_resource or [], on_finish)
    # A closed pipe must not change the exit code.
    with contextlib.suppress(OSError):
        if options.as_json and result.summary is not None:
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
    """Understands torchrun's spellings."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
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


def register(app: typer.Typer) -> None:
    owners = {item.name: owner for owner in reversed(_SETTINGS) for item in fields(owner)}
    types = {owner: get_type_hints(owner) for owner in _SETTINGS}
    run.__annotations__ = {"context": typer.Context} | {
        name: types[owners[name]][name] for name in _ROWS
    }
    parameters = [
        Parameter(
            name,
            Parameter.KEYWORD_ONLY,
            default=getattr(owners.get(name), name, Parameter.empty),
            annotation=hint,
        )
        for name, hint in with_options("run")(run).__annotations__.items()
    ]
    vars(run)["__signature__"] = Signature(parameters)
    # Options after the script's name belong to the script.
    app.command("run", cls=_RunCommand, context_settings={"allow_interspersed_args": False})(run)
