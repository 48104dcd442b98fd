"""``python -m benchmarks SUITE [--rows step,kill,...] [--quick] [--pairs N] [--json]``."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from benchmarks import (
    adapters,
    advice,
    data,
    elastic,
    goodput,
    order,
    plain_loop,
    probe,
    recipes,
    resize,
    sharding,
    slow_link,
    study,
    sync,
    variables,
    whole_job,
)
from benchmarks.pairing import format_row
from benchmarks.storage import suite as storage


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    known = {
        "whole-job": whole_job,
        "adapters": adapters,
        "data": data,
        "elastic": elastic,
        "goodput": goodput,
        "sharding": sharding,
        "slow-link": slow_link,
        "plain-loop": plain_loop,
        "ledger": storage,
        "study": study,
        "sync": sync,
        "recipes": recipes,
        "resize": resize,
        "probe": probe,
        "advice": advice,
        "variables": variables,
    }
    paired_suites = ("whole-job", "goodput", "slow-link", "plain-loop")
    with_pairs = ", ".join(paired_suites)
    parser.add_argument("name", choices=sorted([*known, "order"]))
    listed = "; ".join(f"{name}: {','.join(module.GROUPS)}" for name, module in known.items())
    parser.add_argument("--rows", help=f"groups of rows, separated by commas. {listed}")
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
    if arguments.name == "order":
        rows = order.run()
    else:
        module = known[arguments.name]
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
