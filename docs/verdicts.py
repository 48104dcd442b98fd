"""Rewrite the measured cells of the CIFAR-10 tables in results.md from the stored runs.

A row starts with the id of a claim or the name of an experiment. Its last cells are replaced.
"""

import io
import math
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from shoal.reproduce.context import ReproductionOptions
from shoal.reproduce.harness import run_paper
from shoal.reproduce.paper import ClaimResult, ClaimVerdict, load_paper
from shoal.reproduce.result import ReproductionResult, format_value

PAGE = Path(__file__).with_name("results.md")
STORED = Path(__file__).parents[1] / "results" / "cifar10"


def judge_stored_runs() -> ReproductionResult:
    with TemporaryDirectory() as scratch:
        out = Path(scratch, "out")
        shutil.copytree(STORED, out, ignore=shutil.ignore_patterns("work"))
        options = ReproductionOptions(directory=out, processes=1)
        return run_paper(load_paper("cifar10"), options, io.StringIO())


def describe_measurement(claim: ClaimResult) -> str:
    value = claim.value
    if not isinstance(value, dict) or "interval" not in value:
        return format_value(value)
    low, high = value["interval"]
    interval = "" if math.isnan(low) else f" [{low:.2f}, {high:.2f}]"
    if "speedup" in value:
        text = f"{value['speedup']:.2f}{interval} times, to {value['level']:g}"
    elif "speedup_at_least" in value:
        text = f"At least {value['speedup_at_least']:.2f}{interval} times, to {value['level']:g}"
    else:
        text = f"{value.get('slope', value.get('difference')):+.2f}{interval}"
    return text.replace("-", "\N{MINUS SIGN}").replace("inf", "∞")


def describe_claim(claim: ClaimResult) -> list[str]:
    verdict = {
        ClaimVerdict.SHOWN: "shown",
        ClaimVerdict.NOT_SHOWN: f"**{claim.describe_verdict()}**",
        ClaimVerdict.NOT_RUN: "not yet run",
    }
    return [str(len(claim.seeds) or ""), describe_measurement(claim), verdict[claim.verdict]]


def update_rows(page: str, result: ReproductionResult) -> str:
    cells = {claim.id: describe_claim(claim) for claim in result.claims}
    cells |= {name: [raw.get("precision", "not yet run")] for name, raw in result.raw.items()}
    before, heading, rest = page.partition("## CIFAR-10\n")
    lines = rest.split("\n")
    for name, new in cells.items():
        index = next((i for i, line in enumerate(lines) if line.startswith(f"| `{name}` |")), None)
        if index is None:
            raise ValueError(f"{PAGE} has no row for `{name}`. Add one.")
        old = [cell.strip() for cell in lines[index].split("|")[1:-1]]
        lines[index] = f"| {' | '.join([*old[: -len(new)], *new])} |"
    return before + heading + "\n".join(lines)


if __name__ == "__main__":
    PAGE.write_text(update_rows(PAGE.read_text("utf-8"), judge_stored_runs()), "utf-8")
