"""Select a paper's experiments, run them in order and write their results."""

from __future__ import annotations

import contextlib
import importlib.util
import shlex
from pathlib import Path
from typing import TextIO

import torch

from shoal._support.config import suggest
from shoal._support.foreign_files import has_signature, list_taken, refuse_taken
from shoal.errors import ResumableStop, UsageError
from shoal.papers.reproduce.context import ExperimentContext, ProgressMeter, ReproductionOptions
from shoal.papers.reproduce.paper import Experiment, Paper, resolve
from shoal.papers.reproduce.result import ReproductionResult, describe_environment

_EXTRAS = {"sklearn": "examples", "matplotlib": "report", "jinja2": "report"}
_RESUME_HINT = "Run the same command again to continue."


def run_paper(paper: Paper, options: ReproductionOptions, stream: TextIO) -> ReproductionResult:
    """Run the selected experiments, with progress on ``stream``, and write their results.

    Raises:
        UsageError: an option is invalid or a package is missing. Nothing was written.
        ResumableStop: an experiment stopped early. The finished part was written.
    """
    _validate(paper, options)
    context = ExperimentContext(paper, options, stream)
    selected: list[Experiment] = []
    for experiment in paper.experiments:
        context.experiment = experiment
        reason = _explain_skip(experiment, options)
        context.explain_not_run(reason or f"Not finished. {_RESUME_HINT}")
        if reason is None:
            selected.append(experiment)
            if experiment.check:
                resolve(experiment.check)(context)

    seconds: dict[str, float] = {}
    with contextlib.ExitStack() as stack:
        if paper.single_threaded:
            stack.callback(torch.set_num_threads, torch.get_num_threads())
            torch.set_num_threads(1)
        for number, experiment in enumerate(selected, start=1):
            if experiment.when == "long":  # Make earlier results available during the wait.
                _write(context, seconds)
            verdicts = _run_experiment(context, experiment)
            seconds[experiment.name] = round(context.progress.seconds, 1)
            if status := context.unfinished:
                context.explain_not_run(f"{status} {_RESUME_HINT}")
                _write(context, seconds)
                saved = f"Results are saved in {options.directory}."
                raise ResumableStop(f"{status} {saved} {_RESUME_HINT}")
            context.progress.finish(f"experiment {number} of {len(selected)}: {verdicts}")
        _write(context, seconds)
    return context.result


def _run_experiment(context: ExperimentContext, experiment: Experiment) -> str:
    """Run an experiment and list its verdicts, or return its name if it gave none."""
    earlier = dict(context.result.judged)
    context.experiment = experiment
    context.explain_not_run("not measured")
    context.progress = ProgressMeter(experiment.ticks, stream=context.stream)
    with contextlib.closing(context.progress):
        resolve(experiment.run)(context)
    new = [claim for id, claim in context.result.judged.items() if claim is not earlier.get(id)]
    return ", ".join(f"{claim.id} {claim.outcome}" for claim in new) or experiment.name


def _explain_skip(experiment: Experiment, options: ReproductionOptions) -> str | None:
    """Return why the options exclude an experiment, or None if they select it."""
    if options.only and not {experiment.name, *experiment.claims} & set(options.only):
        return "--only does not name it"
    if experiment.when == "long" and not options.is_long:
        return "--long was not given"
    if experiment.when == "quick" and not options.is_quick:
        return "--quick was not given"
    if experiment.when == "full" and options.is_quick:
        return "--quick skips this experiment"
    return None


def _holds_reproduction(directory: Path) -> bool:
    """Return whether it has a result, or the stored runs that one is made from."""
    if has_signature(directory / "result.json", rb'(?s)"claims":.*"environment":'):
        return True
    runs = directory.glob("*/*.json")
    return any(has_signature(path, rb'\A\{\s*"cell": .*\s*"fingerprint":') for path in runs)


def _validate(paper: Paper, options: ReproductionOptions) -> None:
    for module, extra in {**paper.extras, **_EXTRAS}.items():
        if importlib.util.find_spec(module) is None:
            raise UsageError(f"{module} is not installed. Run: pip install 'shoal[{extra}]'")
    if options.directory.exists() and not options.directory.is_dir():
        raise UsageError(f"--out must be a directory, but {options.directory} is a file.")
    if not _holds_reproduction(options.directory):
        taken = list_taken(options.directory, ("result.json", "report.html", "figures/*.svg"))
        refuse_taken(options.directory, taken, "reproduction", "--out")
    if options.data is not None and not options.data.exists():
        raise UsageError(f"--data {options.data} does not exist.")
    if options.long_limit is not None:
        if not options.is_long:
            raise UsageError(f"{paper.limit_flag} limits the long runs. Remove it or add --long.")
        if options.long_limit < 1:
            raise UsageError(f"{paper.limit_flag} must be at least 1, got {options.long_limit}.")
    if options.seed_base is not None and options.seed_base < 0:
        raise UsageError(f"--seed-base must be at least 0, got {options.seed_base}.")
    for name in options.only:
        experiment = next((e for e in paper.experiments if name in (e.name, *e.claims)), None)
        if experiment is None:
            known = dict.fromkeys(id for e in paper.experiments for id in (e.name, *e.claims))
            raise UsageError(f"--only {name} is no experiment or claim. {suggest(name, known)}")
        if reason := _explain_skip(experiment, options):
            raise UsageError(f"Cannot run {name}, because {reason}.")
    # Long experiments may build on the ones that --quick skips.
    if options.is_quick and options.is_long and any(e.when == "full" for e in paper.experiments):
        raise UsageError("--quick and --long cannot be combined. Remove one of them.")


def _write(context: ExperimentContext, seconds: dict[str, float]) -> None:
    paper = context.paper
    options = context.options
    flags = " --quick" * options.is_quick + " --long" * options.is_long
    if options.seed_base is not None:
        flags += f" --seed-base {options.seed_base}"
    flags += "".join(f" --only {shlex.quote(name)}" for name in options.only)
    flags += "".join(f" --seed {seed}" for seed in options.seeds)
    packages = ("torch", "numpy", *paper.extras, "scikit-learn")
    context.result.environment = describe_environment(packages) | {
        "command": f"shoal reproduce {paper.name}{flags}",
        "processes": context.processes,
        "dataset": f"{paper.dataset}, Fashion-MNIST" if options.is_long else paper.dataset,
        "seconds": seconds,
    }
    context.result.write(options.directory)
