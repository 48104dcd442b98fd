"""``python -m benchmarks SUITE [--rows step,kill,...] [--quick] [--pairs N] [--json]``.

The suite ``gpu`` has options of its own: see ``python -m benchmarks gpu --help``.
"""

from __future__ import annotations

import argparse
import importlib
import json
import sys
from pathlib import Path

from benchmarks.pairing import format_row

# They are imported on use, because each needs other libraries.
SUITES = {
    "whole-job": "whole_job",
    "adapters": "adapters",
    "data": "data",
    "elastic": "elastic",
    "goodput": "goodput",
    "sharding": "sharding",
    "slow-link": "slow_link",
    "plain-loop": "plain_loop",
    "ledger": "storage.suite",
    "study": "study",
    "sync": "sync",
    "recipes": "recipes",
    "resize": "resize",
    "probe": "probe",
    "advice": "advice",
    "variables": "variables",
    "order": "order",
}


def main() -> None:
    sys.path.insert(
        0, str(Path(__file__).resolve().parents[1] / "src")
    )  # shoal need not be installed.
    if sys.argv[1:2] == ["gpu"]:
        from benchmarks.gpu import command

        sys.exit(command.main(sys.argv[2:]))
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    paired_suites = ("whole-job", "goodput", "slow-link", "plain-loop")
    with_pairs = ", ".join(paired_suites)
    parser.add_argument("name", choices=sorted([*SUITES, "gpu"]))
    parser.add_argument("--rows", help="groups of rows, with commas. A wrong name lists them all")
    parser.add_argument("--quick", action="store_true", help="fewer repeats")
    parser.add_argument("--pairs", type=int, help=f"runs of each system in {with_pairs}")
    parser.add_argument("--out", type=Path, help="for advice: keep results here, and resume")
    parser.add_argument("--data", type=Path, help="for advice: the directory of CIFAR-10")
    parser.add_argument("--json", action="store_true", help="print one JSON document to stdout")
    arguments = parser.parse_args()
    options = {} if arguments.pairs is None else {"pairs": arguments.pairs}
    if options and (arguments.pairs < 1 or arguments.name not in paired_suites):
        parser.error(f"--pairs must be at least 1, and applies only to {with_pairs}.")
    if arguments.name == "advice":
        options = {"out": arguments.out, "data": arguments.data}
    elif arguments.out or arguments.data:
        parser.error("--out and --data apply only to advice.")
    if arguments.name == "gpu":
        parser.error("Put the options of gpu after its name.")
    module = importlib.import_module(f"benchmarks.{SUITES[arguments.name]}")
    if arguments.name == "order":
        rows = module.run()
    else:
        groups = arguments.rows.split(",") if arguments.rows else module.GROUPS
        unknown = sorted(set(groups) - set(module.GROUPS))
        if unknown:
            sys.exit(f"Unknown row group {unknown[0]!r}. Choose from {', '.join(module.GROUPS)}.")
        rows = module.run(groups, quick=arguments.quick, **options)
    if arguments.json:
        print(json.dumps({"rows": rows}))
        return
    for row in rows:
        print(format_row(row))


if __name__ == "__main__":
    main()
