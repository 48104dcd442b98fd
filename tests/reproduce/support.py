"""Run and judge parts of a reproduction with changed settings."""

import io
from dataclasses import replace

from typer.testing import CliRunner

from shoal.cli.reproduce import reproduce
from shoal.papers.reproduce.context import ExperimentContext, ReproductionOptions
from shoal.papers.reproduce.harness import run_paper
from shoal.papers.reproduce.paper import load_paper, merge


def select(name, changes):
    """Load a paper with only the experiments in ``changes``, each merged with its settings there."""
    paper = load_paper(name)
    kept = [e for e in paper.experiments if e.name in changes]
    return replace(
        paper, experiments=[replace(e, settings=merge(e.settings, changes[e.name])) for e in kept]
    )


def create_context(name, experiment, directory=None, **changes):
    options = ReproductionOptions(directory=directory, processes=1)
    return ExperimentContext(select(name, {experiment: changes}), options, io.StringIO())


def run(paper, directory, **flags):
    return run_paper(
        paper, ReproductionOptions(directory=directory, processes=1, **flags), io.StringIO()
    )


def shown(paper, id, data):
    return paper.claims[id].judge(data).verdict == "shown"


def call(*arguments):
    """Run the command in this process, where patches apply."""
    result = CliRunner().invoke(reproduce, list(map(str, arguments)), catch_exceptions=False)
    return result.exit_code, result.stdout, result.stderr
