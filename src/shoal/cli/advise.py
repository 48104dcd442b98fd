"""``shoal advise``: recommend a worker count and settings from a study or a run."""

from __future__ import annotations

import json
import math
import reprlib
import shlex
import sys
from contextlib import redirect_stdout, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal._support.config import error_context
from shoal._support.console import echo
from shoal.cli.options import AdaptOption, ModuleFlag, check_framework
from shoal.errors import UsageError

if TYPE_CHECKING:
    from shoal.distributed.control.overrides import RunOverrides
    from shoal.study.studied_script import ScriptCommand


def _check_positive(value: Any) -> Any:
    if isinstance(value, int | float) and not 0 < value < math.inf:
        raise typer.BadParameter(f"expected a positive number, got {value}.")
    if isinstance(value, int | float) and not 1e-12 <= value <= 1e15:
        raise typer.BadParameter(
            f"expected a number from 1e-12 to 1e15, got {reprlib.repr(value)}."
        )
    return value


def advise(
    study: Annotated[
        Path,
        typer.Argument(
            metavar="STUDY",
            help="A training script, or the directory of a study, an import or a run.",
        ),
    ],
    deadline: Annotated[
        str | None,
        typer.Option(
            "--deadline", metavar="TIME", help="Time allowed, such as 90s, 30m, 2h or 1d."
        ),
    ] = None,
    budget: Annotated[
        float | None,
        typer.Option(
            "--budget",
            metavar="AMOUNT",
            help="Worker-hours allowed, or money with --price.",
            callback=_check_positive,
        ),
    ] = None,
    price: Annotated[
        float | None,
        typer.Option(
            "--price", metavar="AMOUNT", help="Price of one worker-hour.", callback=_check_positive
        ),
    ] = None,
    local_batch: Annotated[
        int | None,
        typer.Option(
            "--local-batch",
            metavar="N",
            help="Samples per worker per step.",
            callback=_check_positive,
        ),
    ] = None,
    step_seconds: Annotated[
        float | None,
        typer.Option(
            "--step-seconds",
            metavar="SECONDS",
            help="One worker's step time at --local-batch.",
            callback=_check_positive,
        ),
    ] = None,
    run: Annotated[
        Path | None,
        typer.Option(
            "--run",
            metavar="RUN",
            help="Take step times from an earlier run, or for a script its loss and rates.",
        ),
    ] = None,
    link: Annotated[
        str | None,
        typer.Option(
            "--link",
            metavar="LINK",
            help=(
                "local, 1gbe, 10gbe, 100gbe, or a rate such as 10mbit or 10mbit,20ms. Default: "
                "measured, or else 10gbe."
            ),
        ),
    ] = None,
    parameters: Annotated[
        float | None,
        typer.Option(
            "--parameters",
            metavar="N",
            help="Number of trainable float32 parameters.",
            callback=_check_positive,
        ),
    ] = None,
    recipe: Annotated[
        str | None,
        typer.Option(
            "--recipe",
            metavar="FILE",
            help="A recipe to check against the study, or to probe with.",
        ),
    ] = None,
    curve: Annotated[
        str | None,
        typer.Option(
            "--curve", metavar="NAME", help="Defaults to the curve with the fewest steps."
        ),
    ] = None,
    goal: Annotated[
        str | None,
        typer.Option("--goal", metavar="METRIC<VALUE", help="Defaults to the study's first goal."),
    ] = None,
    name: Annotated[
        str | None, typer.Option("--study", metavar="NAME", help="The study to use in an archive.")
    ] = None,
    trials: Annotated[
        int | None,
        typer.Option(
            "--trials",
            metavar="N",
            help="Trials per search to use from an archive.",
            callback=_check_positive,
        ),
    ] = None,
    report: Annotated[
        bool, typer.Option("--report/--no-report", help="Add the advice to the study's page.")
    ] = True,
    probe: Annotated[
        bool, typer.Option("--probe", help="Branch short runs from a run's checkpoint.")
    ] = False,
    probe_samples: Annotated[
        int | None,
        typer.Option(
            "--probe-samples",
            metavar="N",
            help="Samples that each branch trains.",
            callback=_check_positive,
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON document.")] = False,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="[-- ARGS]...", help="The arguments of a script.")
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option("--out", metavar="DIR", help="For a script's results. Default: advice/NAME."),
    ] = None,
    metric: Annotated[
        str | None,
        typer.Option(
            "--metric",
            metavar="NAME",
            help="The loss of a script to compare. Default: its trainer's best metric, or val/loss.",
        ),
    ] = None,
    max_steps: Annotated[
        int | None,
        typer.Option(
            "--max-steps",
            metavar="N",
            help="The length of a script that has none.",
            callback=_check_positive,
        ),
    ] = None,
    max_trainings: Annotated[
        float | None,
        typer.Option(
            "--max-trainings",
            metavar="N",
            help="Train at most N times the samples of a script (its own run included) or a probed run.",
            callback=_check_positive,
        ),
    ] = None,
    time_limit: Annotated[
        str | None,
        typer.Option(
            "--time-limit", metavar="TIME", help="Stop training a script after this time."
        ),
    ] = None,
    link_workers: Annotated[
        int | None,
        typer.Option(
            "--link-workers",
            metavar="N",
            help="Workers on which --link compares sync rules.",
            callback=_check_positive,
        ),
    ] = None,
    compare: Annotated[
        list[Path] | None,
        typer.Option(
            "--compare",
            metavar="RUN",
            help="A run with a sync rule, to refine its period. Repeatable.",
        ),
    ] = None,
    max_workers: Annotated[
        int | None,
        typer.Option(
            "--max-workers",
            metavar="N",
            help=(
                "The most workers to consider for a script. Default: 64, or those of 8 times its batch "
                "if more."
            ),
            callback=_check_positive,
        ),
    ] = None,
    growing: Annotated[
        bool, typer.Option("--growing", help="For a script, also train and show a growing batch.")
    ] = False,
    is_module: ModuleFlag = False,
    adapt: AdaptOption = None,
) -> None:
    """Recommend a worker count and learning rate, and quote the time and cost of the command.

    For a script, --run knows only the first parameter group's rate, which the other groups then follow.
    --probe reports the largest batch that reaches a reference batch's training loss with twice the samples.
    Its answer is for one seed and one point of training, and ignores communication.
    """
    from shoal.launcher.outputs.summary import to_json
    from shoal.papers.advice import recipe as recipes
    from shoal.papers.advice.slow_links import compare_for_study, format_rules
    from shoal.papers.advice.timing_run import model_step_time, time_script
    from shoal.report.run import find_run
    from shoal.study.advise.advice import advise_workers, format_options, parse_duration
    from shoal.study.advise.earlier_run import is_trainer_run
    from shoal.study.advise.steps import select_curve
    from shoal.study.pages.figures import save_advice_inputs
    from shoal.study.spec_file import open_study
    from shoal.study.summary import is_archive, parse_goal, summarize_archive, summarize_study

    deadline_seconds = None if deadline is None else parse_duration(deadline, "--deadline")
    limits: dict[str, Any] = {
        "deadline_seconds": deadline_seconds,
        "budget": budget,
        "price": price,
    }
    if is_module or (study.suffix == ".py" and not study.is_dir()):
        from shoal.study.advise.script_advice import write_advice
        from shoal.study.advise.script_options import AdviceSettings
        from shoal.study.advise.script_runs import measure_script
        from shoal.study.advise.step_time import parse_link
        from shoal.study.studied_script import ScriptCommand

        study_options = (parameters, recipe, curve, goal, name, trials)
        if any((*study_options, probe, probe_samples, link_workers, compare)):
            raise UsageError(
                "--parameters, --recipe, --curve, --goal, --study, --trials, --probe, --link-workers "
                "and --compare are not for scripts. Omit them."
            )
        parse_link(link := link or "10gbe")  # Fail before the training.
        check_framework(adapt)
        program = ScriptCommand.parse(study, arguments or (), is_module=is_module, adapt=adapt)
        out = out or Path("advice") / program.name
        settings = AdviceSettings(
            link=link,
            local_batch=local_batch,
            step_seconds=step_seconds,
            max_workers=max_workers,
            offers_growth=growing,
            **limits,
        )
        measured = measure_script(
            program,
            out,
            log=partial(echo, err=True),
            settings=settings,
            metric=metric,
            max_steps=max_steps,
            run=run and _download(run, checkpoints=False),
            max_trainings=max_trainings,
            max_seconds=parse_duration(time_limit, "--time-limit") if time_limit else math.inf,
        )
        document, text = write_advice(measured, out)
        echo(to_json(document) if as_json else text)
        return
    if any((arguments, out, metric, max_steps, max_workers, growing, time_limit, adapt)):
        raise UsageError(
            "--out, --metric, --max-steps, --max-workers, --growing, --time-limit, --adapt and further "
            "arguments are for scripts. Omit them."
        )

    study = _download(study, checkpoints=probe)
    run = run and _download(run, checkpoints=False)
    timing = (local_batch, step_seconds, run, link, parameters)
    limits_and_choices = (deadline, budget, price, curve, goal, name, trials)
    has_study_options = any((*limits_and_choices, *timing))
    if (link_workers or compare) and not link:
        raise UsageError("--link-workers and --compare need --link.")
    if is_trainer_run(find_run(study)):
        raise UsageError(
            f"{study} is a trainer's run, which has neither the gradient noise nor a state to probe. "
            "Give `shoal advise` the run's script instead, with its --adapt and -m."
        )
    if probe:
        if has_study_options:
            raise UsageError(
                "--probe takes only --probe-samples, --max-trainings, --recipe and --json. Omit the rest."
            )
        _probe(find_run(study), recipe, probe_samples, max_trainings, as_json)
        return
    if max_trainings:
        raise UsageError("--max-trainings is for scripts and --probe. Omit it.")
    if probe_samples:
        raise UsageError("--probe-samples needs --probe.")
    if (find_run(study) / "events.jsonl").exists():
        if recipe or (any((*limits_and_choices, local_batch, run)) if link else has_study_options):
            raise UsageError(
                f"{study} is a run, not a study. Pass only --json, or --link with its options, or "
                "add --probe to branch from it."
            )
        given = {"workers": link_workers, "step_seconds": step_seconds, "parameters": parameters}
        _report_run(find_run(study), as_json, link, compare or [], **given)
        return
    if compare:
        raise UsageError(f"--compare needs a run as its baseline, and {study} is none. Pass one.")
    goals = [parse_goal(goal)] if goal else []
    script, is_script_changed = None, False
    if is_archive(study):
        if recipe:
            raise UsageError("Imported results do not record their workload. Omit --recipe.")
        spec, summary = None, summarize_archive(study, goals=goals, study=name, trials=trials)
    else:
        directory, spec = open_study(study)
        if name or trials:
            raise UsageError("--study and --trials are for imported results. Omit them.")
        if recipe:
            recipe_batch = recipes.check_recipe(spec, recipe)
            local_batch = local_batch or recipe_batch
        summary = summarize_study(directory, goals=goals)
        script = spec.script
        with suppress(UsageError):  # With a given step time, advice does not need the script.
            is_script_changed = script is not None and script.fingerprint() != spec.fingerprint
        if script or not recipes.has_loadable_workload(spec):
            spec = None
    predictor = select_curve(summary.analysis, curve)
    source = "as given"
    if script is not None:
        parameters = parameters or script.gradient_bytes / 4
        if run is None and not step_seconds:
            # Workers can share the micro-batches that the script accumulates.
            local_batch = local_batch or min(script.micro_batch, predictor.max_batch)
            step_seconds = time_script(script, local_batch)
            source = "measured on this machine without coordination (--run is more accurate)"
    local_batch, step_time, notes = model_step_time(
        spec, predictor, local_batch, step_seconds, run, link, parameters, source
    )
    if script and local_batch % script.micro_batch and local_batch < predictor.max_batch:
        notes.append(
            f"The script's micro-batches have {script.micro_batch} samples. Make that a divisor of "
            f"{local_batch}, or some workers get fewer samples than others."
        )
    if is_script_changed:
        predictor.warnings.append(
            "The script has changed since the study. If it trains differently now, study it again "
            "with another --out."
        )
    if summary.done < summary.searches:
        predictor.warnings.append(
            f"Only {summary.done} of {summary.searches} searches are finished. Finish them with "
            f"`shoal study run {study}`."
        )
    count_steps = recipes.plan_command_steps(spec, script, predictor)
    advice = advise_workers(predictor, step_time, local_batch, count_steps=count_steps, **limits)
    studied = None if script is None else script.command
    rules = link and compare_for_study(
        predictor, step_time, local_batch, link, link_workers, studied
    )
    if rules and not link_workers:
        workers = rules.options[-1].workers
        notes.append(
            f"All-reduce is slow here. Add `--link-workers {workers}` to compare sync rules."
        )
    if training_advice := recipes.build_training_advice(spec, predictor, advice):
        training_advice.write(study)
    trainer = None
    if script is None:
        command = recipes.prepare_command(study, spec, advice, notes)
    else:
        words = ["--workers", str(advice.workers), "--advice", str(study)]
        command = shlex.join(["shoal", "run", *words, *script.command.words])
        notes.append(recipes.describe_length(script))
        if trainer := recipes.plan_trainer_arguments(script, advice.chosen):
            notes.append(trainer.describe())
    scope = f"Curve: {advice.curve}. Goal: {summary.analysis.main.goal.describe()}."
    warnings = [*advice.warnings, *summary.warnings]
    advice = replace(advice, warnings=warnings, notes=[scope, *advice.notes, *notes])
    save_advice_inputs(study, summary.analysis, advice, step_time, limits)
    if report:
        from shoal.study.pages.study import write_study_report

        try:
            advice.notes.append(f"Report: {write_study_report(summary.analysis, study)}")
        except (UsageError, OSError) as error:
            advice.notes.append(f"Could not write report.html: {error}")
    if as_json:
        document = asdict(advice)
        document |= {"trainer_arguments": trainer.arguments} if trainer else {}
        document |= {"rules": asdict(rules)} if rules else {}
        echo(json.dumps({**document, "step_time": asdict(step_time), "command": command}))
    else:
        lines = format_options(advice, command, "lr factor" if script else "lr")
        lines += ["", *format_rules(rules)] if rules and link_workers else []
        echo("\n".join(lines))


def _download(run: Path, *, checkpoints: bool) -> Path:
    """Return a local copy of a run that is given by its URL, and any other path unchanged."""
    from shoal._support.urls import parse_url
    from shoal.launcher.storage.bucket.copy import open_run

    if parse_url(run) is None:
        return run
    with open_run(run, checkpoints=checkpoints) as directory:
        return directory


def _report_run(
    run: Path, as_json: bool, link: str | None, others: list[Path], **given: Any
) -> None:
    from shoal.launcher.outputs.noise_scale import FEWEST_MEASUREMENTS, format_noise
    from shoal.papers.advice.slow_links import compare_for_run, format_rules
    from shoal.report.run import load_run
    from shoal.study.advise.steps import InconclusiveStudyError

    data = load_run(run, thinned=True)
    if data.noise_scale is None:
        # A study measures steps instead of the noise, and a probe compares no sync rules.
        remedy = (
            "pass --link to advice from a study" if link else "add --probe to branch from this run"
        )
        raise InconclusiveStudyError(
            f"{run} measured the gradient noise in fewer than {FEWEST_MEASUREMENTS} of its "
            f"{data.steps.step.max(initial=0):,.0f} steps. Train for more steps with all-reduce, "
            f"noise_scale=True and no GradScaler of the script's own, or {remedy}. A run with a sync "
            "rule can only be a --compare for one with all-reduce."
        )
    if link:
        others = [_download(other, checkpoints=False) for other in others]
        rules = compare_for_run(data, others, link, **given)
        echo(json.dumps(asdict(rules)) if as_json else "\n".join(format_rules(rules)))
    elif as_json:
        echo(json.dumps(data.noise_scale))
    elif data.has_growing_batch:
        echo(
            f"{run} has a growing batch, so its gradient noise gives no estimate for more workers. "
            "To get one, train with a constant batch."
        )
    else:
        echo("\n".join(format_noise(data.noise_scale)))


def _probe(
    run: Path, recipe: str | None, samples: int | None, max_trainings: float | None, as_json: bool
) -> None:
    from shoal.launcher.outputs.summary import to_json
    from shoal.papers.advice.probe import format_probe, probe_run
    from shoal.report.run import load_run

    sys.path.insert(0, str(Path.cwd()))  # The run's workers found modules there too.
    with redirect_stdout(sys.stderr):
        config = load_run(run, thinned=True).config
        result = probe_run(
            run, config, recipe_file=recipe, samples=samples, max_trainings=max_trainings, log=print
        )
    echo(to_json(asdict(result)) if as_json else "\n".join(format_probe(result)))


def apply_advice(
    study: Path, reference: str, arguments: tuple[str, ...], resumed: Path | None
) -> tuple[str, ...]:
    """Return a recipe's arguments under ``shoal run --advice``. The user's own ``--set`` wins."""
    from shoal.papers.advice.recipe import check_recipe, format_set_options
    from shoal.papers.recipes.config import parse_command
    from shoal.scaling.measured import ADVICE_FILE
    from shoal.study.spec_file import open_study
    from shoal.study.summary import is_archive

    recipe = parse_command(reference, arguments)
    if resumed is not None and (resumed / ADVICE_FILE).exists():
        study = resumed
    elif is_archive(study):
        if not (study / ADVICE_FILE).exists():
            raise UsageError(
                f"{study} has no advice. Import results that have learning rates, then run `shoal "
                f"advise {study}` with --run, or with --step-seconds and --local-batch."
            )
    else:
        local_batch = check_recipe(open_study(study)[1], reference, arguments)
        if not (study / ADVICE_FILE).exists():
            with redirect_stdout(sys.stderr), error_context(f"shoal advise {study}"):
                advise(study, local_batch=local_batch, report=False)
    return (*format_set_options(study, recipe), *arguments)


def advise_script(
    study: Path, command: ScriptCommand, workers: int, given: RunOverrides
) -> RunOverrides:
    """Return a script's overrides under ``shoal run --advice``."""
    from shoal.papers.advice.recipe import follow_advice
    from shoal.scaling.measured import ADVICE_FILE
    from shoal.study.spec_file import open_study

    spec = open_study(study)[1] if (study / "study.json").exists() else None
    if spec is None or spec.script is None:
        advice = f"Run `shoal study run {shlex.join([*command.options, command.path])} --goal ...`"
        if not command.adapt:
            advice += (
                f", or pass scaling=shoal.scaling.Measured({str(study)!r}) and "
                "batch_policy='advised' to shoal.init"
            )
        raise UsageError(f"{study} is not a study of a script. {advice}.")
    if not (study / ADVICE_FILE).exists():
        with redirect_stdout(sys.stderr), error_context(f"shoal advise {study}"):
            advise(study, report=False)
    return follow_advice(study, spec, command, workers, given)
