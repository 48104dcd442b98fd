"""Compare a program's whole result under torchrun and under shoal, or two existing directories.

    python -m tests.whole_result --adapt lightning --inputs PROJECT --output DIR -- train.py ARGUMENTS
    python -m tests.whole_result --disturb all --adapt ... -- train.py ARGUMENTS
    python -m tests.whole_result --compare REFERENCE OTHER

Only times may differ. With --resized, so may rounding and what follows the size.
The exit code is 1 if a difference is not accepted, and 2 if a run fails.
"""

from __future__ import annotations

import argparse
import functools
import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.whole_result.accepted import FOLLOW_THE_SIZE
from tests.whole_result.comparison import compare_exactly, compare_runs
from tests.whole_result.disturbances import KINDS, DisturbedRun, list_positions, parse_disturbances
from tests.whole_result.launch import LaunchError, Program
from tests.whole_result.records import HOOKS, VALUES


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m tests.whole_result",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("program", nargs="*", help="after --, a script or -m MODULE, and its arguments")
    add("--adapt", choices=["lightning", "transformers"])
    add("--inputs", type=Path, help="the working directory, of which each run gets a copy")
    add("--output", type=Path, help="a new directory for the two runs and the complete report")
    add("--workers", type=int, default=2)
    add("--python", default=sys.executable, help="that of an environment with the tool and shoal")
    add("--shoal-options", default="", metavar="TEXT", help="further options of shoal run")
    add(
        "--disturb",
        metavar="LIST",
        help=f"all, or KIND[@STEP],... with the kinds {', '.join(KINDS)}",
    )
    add("--timeout-seconds", type=float, default=900, help="for each run")
    add("--network", action="store_true", help="do not confine the runs to loopback")
    add("--compare", nargs=2, type=Path, metavar=("REFERENCE", "OTHER"), help="run nothing")
    add("--resized", action="store_true", help="the run's size changes")
    add("--ignore", action="append", default=[], metavar="PATTERN", help="paths that are no result")
    add("--no-hooks", action="store_true", help="leave out the hooks, as after a failure or resize")
    add("--all", action="store_true", help="print every difference, also the accepted ones")
    return parser


def launch_both(parser: argparse.ArgumentParser, options: argparse.Namespace) -> list[Path]:
    if not (options.program and options.adapt and options.inputs and options.output):
        parser.error("Pass --adapt, --inputs, --output and a program, or --compare.")
    if not options.inputs.is_dir():
        parser.error(f"--inputs {options.inputs} is not a directory.")
    if options.output.resolve().is_relative_to(options.inputs.resolve()):
        parser.error(f"--output {options.output} is inside --inputs. Choose another place.")
    try:
        disturbances = parse_disturbances(options.disturb) if options.disturb else []
    except ValueError as error:
        parser.error(str(error))
    reference, actual = options.output / "torchrun", options.output / "shoal"
    if reference.exists() or actual.exists():
        parser.error(f"--output {options.output} already has a run. Remove it, or choose another.")
    # Resolving the link would leave its environment.
    python = os.path.abspath(options.python) if os.sep in options.python else options.python
    program = Program(
        options.program,
        options.inputs,
        options.workers,
        python,
        is_isolated=not options.network,
        timeout_seconds=options.timeout_seconds,
    )
    shoal_options = shlex.split(options.shoal_options)
    command = program.build_shoal_command(
        options.adapt, shoal_options, is_elastic=bool(disturbances)
    )
    program.run(program.build_torchrun_command(), reference)
    if disturbances:
        announce = functools.partial(print, flush=True)
        DisturbedRun(program, command, actual, list_positions(reference), announce).run(
            disturbances
        )
    else:
        program.run(command, actual)
    return [reference, actual]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = build_parser()
    options = parser.parse_args(arguments)
    try:
        directories = options.compare or launch_both(parser, options)
    except LaunchError as error:
        print(error, file=sys.stderr)
        return 2
    for directory in directories:
        if not directory.is_dir():
            parser.error(f"{directory} is not a directory.")
    parts = [VALUES] if options.no_hooks or options.disturb else [HOOKS, VALUES]
    if options.resized:
        comparison = compare_runs(
            *directories, accept=FOLLOW_THE_SIZE, ignore=options.ignore, parts=parts
        )
    else:
        comparison = compare_exactly(*directories, ignore=options.ignore, parts=parts)
    print(comparison.format_report(is_complete=options.all))
    if not options.compare:
        report = options.output / "report.txt"
        report.write_text(comparison.format_report(is_complete=True) + "\n")
        print(f"Every difference is in {report}.")
    return 1 if comparison.differences else 0


if __name__ == "__main__":
    sys.exit(main())
