"""``python -m benchmarks.step_cost [--cases CASE...] [--json]``."""

from __future__ import annotations

import argparse
import json
from typing import Any

from benchmarks.step_cost import CASES, FROZEN_MODELS, STEPS, compare, compare_frozen


def format_step(counts: dict[str, int]) -> str:
    return (
        "{waits} waits, {copies_to_device} copies of {bytes_to_device:,} bytes to the device, "
        "{copies_to_host} of {bytes_to_host:,} bytes to the host, {gloo_calls} Gloo calls"
    ).format(**counts)


def print_case(ddp: dict[str, Any], ported: dict[str, Any]) -> None:
    print(f"  DDP: {format_step(ddp['steps'][STEPS['ordinary']])}")
    for kind, step in STEPS.items():
        print(f"  shoal, {kind}: {format_step(ported['steps'][step])}")
    for phase in ("training", "checkpoint"):
        own, other = ported[phase], ddp[phase]
        print(f"  Peak bytes, {phase}: shoal {own:,}, DDP {other:,}, ratio {own / other:.3f}")


def print_frozen(result: dict[str, Any]) -> None:
    for role, counts in result.items():
        print(
            f"  {role}: peak bytes {counts['peak']:,}, ratio {counts['peak'] / result['ddp']['peak']:.3f}, "
            f"{counts['bytes_to_device']:,} bytes to the device, {counts['bytes_to_host']:,} to the host"
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.step_cost")
    names = (*CASES, *FROZEN_MODELS)
    parser.add_argument("--cases", nargs="+", choices=names, default=names)
    parser.add_argument("--json", action="store_true", help="print the counts of every step")
    arguments = parser.parse_args()
    cases = [name for name in arguments.cases if name in CASES]
    results = compare(cases) if cases else {}
    frozen = {name: compare_frozen(name) for name in arguments.cases if name in FROZEN_MODELS}
    if arguments.json:
        print(json.dumps(results | frozen))
        return
    for case, result in results.items():
        print(case)
        print_case(result["ddp"], result["shoal"])
    for model, result in frozen.items():
        print(model)
        print_frozen(result)


if __name__ == "__main__":
    main()
