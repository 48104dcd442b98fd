"""The ``shoal study export``, ``import``, ``recenter`` and ``compare`` commands."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from shoal.cli.study import DirectoryArgument, JsonOption, one_line, study


@study.command("export")
def export(
    study: DirectoryArgument,
    out: Annotated[Path, typer.Argument(metavar="DIR", help="An empty or new directory.")],
    as_csv: Annotated[
        bool, typer.Option("--csv", help="Write three CSV files instead of an archive.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Export a study's measurements in the archive layout of Shallue et al. (2019), or as CSV."""
    with one_line("export"):
        from shoal.storage.plain_csv import export_csv
        from shoal.study.analysis.tables import read_study
        from shoal.study.archive.export import export as export_archive
        from shoal.study.run import open_study

        directory, _ = open_study(study)
        if as_csv:
            export_csv(directory.path, out)
            typer.echo(json.dumps({"directory": str(out)}) if as_json else str(out))
            return
        trials = export_archive(read_study(directory.path), out)
        if as_json:
            typer.echo(json.dumps({"directory": str(out), "trials": trials}))
        else:
            typer.echo(f"{out}: {trials:,} trials")


@study.command("import")
def import_(
    archive: Annotated[
        Path,
        typer.Argument(
            metavar="ARCHIVE", help="An unpacked archive, or a directory with evaluations.csv."
        ),
    ],
    out: Annotated[Path, typer.Argument(metavar="DIR", help="Output directory for the tables.")],
    processes: Annotated[int, typer.Option("--processes", help="Number of reader processes.")] = 2,
    as_json: JsonOption = False,
) -> None:
    """Import an archive or CSV files as Parquet tables. Broken archive files are listed and
    skipped.
    """
    with one_line("import"):
        from shoal.storage.archive import import_archive
        from shoal.storage.plain_csv import import_csv

        if (archive / "evaluations.csv").is_file():
            report = import_csv(archive, out)
        else:
            report = import_archive(archive, out, processes=processes)
        problems = [{"path": p.path, "reason": p.reason} for p in report.problems]
        if as_json:
            counts = {
                "searches": report.searches,
                "trials": report.trials,
                "evaluations": report.evaluations,
                "values": report.values,
            }
            typer.echo(json.dumps({"directory": str(out), **counts, "problems": problems}))
            return
        for problem in problems:
            typer.echo(f"{problem['path']}: {problem['reason']}")
        typer.echo(
            f"{out}: {report.searches:,} searches, {report.trials:,} trials, {report.values:,} values"
        )


@study.command("recenter")
def recenter(
    study: DirectoryArgument,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out", metavar="FILE", help="Write the new study to FILE instead of printing it."
        ),
    ] = None,
    widen: Annotated[
        bool,
        typer.Option(
            "--widen", help="Extend the range tenfold on the flagged side instead of moving it."
        ),
    ] = False,
    name: Annotated[
        str | None, typer.Option("--name", help="Name of the new study (default: NAME-recentred).")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Propose new search ranges for a study whose best trials lie at a range boundary."""
    with one_line("recenter"):
        from shoal.errors import UsageError
        from shoal.study.planning.recenter import apply_proposals, as_toml, propose_spaces
        from shoal.study.summary import load_analysis

        directory, spec, analysis = load_analysis(study)
        found = propose_spaces(spec, analysis, how="widen" if widen else "move")
        said = [
            f"{p.curve} at batch {p.global_batch:,}: {line}"
            for p in found
            for line in (*p.changes, *(f"kept: {reason}" for reason in p.kept))
        ]
        fresh = apply_proposals(spec, found, name=name or f"{spec.name}-recentred")
        text = as_toml(fresh, Path() if out is None else out.parent)
        if out is not None:
            if out.exists():
                raise UsageError(f"{out} already exists. Pass another file to --out.")
            out.write_text(text)
        if as_json:
            typer.echo(json.dumps({"study": str(directory.path), "changes": said, "toml": text}))
            return
        for line in said:
            typer.echo(line, err=True)
        typer.echo(str(out) if out is not None else text)


@study.command("compare")
def compare(
    studies: Annotated[
        list[Path],
        typer.Argument(metavar="STUDY...", help="Study directories or imported archives."),
    ],
    out: Annotated[
        Path, typer.Option("--out", metavar="DIR", help="Output directory for the report.")
    ] = Path("study-comparison"),
    goal: Annotated[
        str | None,
        typer.Option(
            "--goal",
            metavar="METRIC<VALUE",
            help="Goal for all studies. Required for archives.",
        ),
    ] = None,
    name: Annotated[
        list[str] | None,
        typer.Option(
            "--study", metavar="NAME", help="Study to select from an archive. Can be repeated."
        ),
    ] = None,
    trials: Annotated[
        int | None,
        typer.Option("--trials", metavar="N", help="Trials to use from each search of an archive."),
    ] = None,
    train_samples: Annotated[
        list[int] | None,
        typer.Option(
            "--train-samples",
            metavar="N",
            help="Training set size of an archive that sampled without replacement. Give it "
            "once, or once per study.",
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Test whether the curves of several studies differ, and write a comparison report."""
    with one_line("compare"):
        from shoal.report.study_page import write_comparison
        from shoal.study.analysis.compare_studies import compare_studies
        from shoal.study.summary import load_for_comparison, parse_goal

        found = load_for_comparison(
            studies,
            goals=[parse_goal(goal)] if goal is not None else (),
            studies=name or (),
            trials=trials,
            train_samples=train_samples or (),
        )
        page = write_comparison(found, out)
        pairs = compare_studies(found)
        if as_json:
            told = [pair.to_dict() for pair in pairs]
            typer.echo(json.dumps({"report": str(page), "comparisons": told}))
        else:
            typer.echo("\n".join([*(line for pair in pairs for line in pair.lines()), str(page)]))
