"""Rewrite the measured cells of the CIFAR-10 tables in results.md from the stored runs.

A row is found by its first cell, such as the id of a claim, and its last cells are replaced.
The README's count of the verdicts is rewritten too.
"""

import io
import math
import shutil
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from shoal.reproduce.context import ReproductionOptions
from shoal.reproduce.harness import run_paper
from shoal.reproduce.paper import ClaimResult, ClaimVerdict, load_paper
from shoal.reproduce.result import ReproductionResult, format_value

PAGE = Path(__file__).with_name("results.md")
README = Path(__file__).parents[1] / "README.md"
README_MARKER = "<!-- docs/verdicts.py writes the next paragraph. -->\n\n"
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
        text = f"{value.get('slope', value.get('difference')):+z.2f}{interval}"
    return text.replace("-", "\N{MINUS SIGN}").replace("inf", "∞")


def describe_claim(claim: ClaimResult) -> list[str]:
    verdict = {
        ClaimVerdict.SHOWN: "shown",
        ClaimVerdict.NOT_SHOWN: f"**{claim.describe_verdict()}**",
        ClaimVerdict.NOT_RUN: "not yet run",
    }
    return [str(len(claim.seeds) or ""), describe_measurement(claim), verdict[claim.verdict]]


def read_table(result: ReproductionResult, name: str) -> list[dict[str, Any]]:
    """Return the rows of an experiment's table in the report, each by column title."""
    (title,) = (e.settings["title"] for e in result.paper.experiments if e.name == name)
    (table,) = (table for table in result.tables if table.title == title)
    return [dict(zip(table.head, row, strict=True)) for row in table.values]


def describe_controls(result: ReproductionResult) -> dict[str, list[str]]:
    errors = {
        (row["method"], row["model"]): row["mean of the last 3 errors"]
        for row in read_table(result, "leader-control")
    }
    return {
        "16 workers under Leader SGD: the leader, and the mean": [
            errors["leader", "leader"],
            errors["leader", "mean"],
        ],
        "16 workers with `pull=0`: the leader, and the mean": [
            errors["no-pull", "leader"],
            errors["no-pull", "mean"],
        ],
        "One worker: its last weights, and their running average": [
            errors["single", "last"],
            errors["single", "average"],
        ],
    }


def describe_baselines(result: ReproductionResult) -> dict[str, list[str]]:
    def describe(experiment: str, method: str, level: float) -> list[str]:
        rows = read_table(result, experiment)
        (row,) = (row for row in rows if (row["method"], row["to error"]) == (method, level))
        return [row["last error"], f"{level:g}", row["s at 1 Gbit/s"], row["s at 10 Gbit/s"]]

    return {
        "Leader SGD on 4 workers": describe("leader-4", "leader (mean)", 35),
        "EASGD's center on 4 workers": describe("leader-4", "easgd (center)", 35),
        "DOWNPOUR on 4 workers": describe("leader-4", "downpour (center)", 35),
        "Leader SGD on 16 workers": describe("leader-16", "leader (mean)", 40),
        "EASGD's mean on 16 workers": describe("leader-16", "easgd (mean)", 40),
        "One worker, for twice the steps of the 16": describe("leader-16", "single (mean)", 40),
    }


def describe_curve(result: ReproductionResult) -> dict[str, list[str]]:
    rows = read_table(result, "batch-size")
    return {
        "Global batch": [f"{row['global batch']:,}" for row in rows],
        "Median steps to an error of 60": [f"{row['median steps']:,.0f}" for row in rows],
        "Seeds that reached it": [row["seeds at the goal"] for row in rows],
    }


def update_rows(page: str, result: ReproductionResult) -> str:
    cells = {f"`{claim.id}`": describe_claim(claim) for claim in result.claims}
    for name, raw in result.raw.items():
        cells[f"`{name}`"] = [raw.get("precision", "not yet run")]
    cells |= describe_controls(result) | describe_baselines(result) | describe_curve(result)
    before, heading, rest = page.partition("## CIFAR-10\n")
    lines = rest.split("\n")
    for name, new in cells.items():
        index = next((i for i, line in enumerate(lines) if line.startswith(f"| {name} |")), None)
        if index is None:
            raise ValueError(f"{PAGE} has no row for {name}. Add one.")
        old = [cell.strip() for cell in lines[index].split("|")[1:-1]]
        lines[index] = f"| {' | '.join([*old[: -len(new)], *new])} |"
    return before + heading + "\n".join(lines)


def summarize_verdicts(claims: Sequence[ClaimResult]) -> str:
    tested = [claim for claim in claims if claim.verdict is not ClaimVerdict.NOT_RUN]
    reasons = Counter(
        claim.describe_verdict().removeprefix("not shown: ")
        for claim in tested
        if claim.verdict is ClaimVerdict.NOT_SHOWN
    )
    listed = "; ".join(f"{reason}: {count}" for reason, count in reasons.most_common())
    lines = [f"**{reasons.total()} of the {len(tested)} tested claims are not shown** ({listed})."]
    if len(tested) < len(claims):
        lines.append(f"Claims that still lack runs: {len(claims) - len(tested)}.")
    ramps = [claim.verdict for claim in tested if claim.id.endswith("-linear")]
    lines.append(
        "When workers join, `Dynamic` raises the learning rate gradually. That measurably beats "
        f"raising it at once in {ramps.count(ClaimVerdict.SHOWN)} of {len(ramps)} experiments."
    )
    return "\n".join(lines)


def update_readme(readme: str, result: ReproductionResult) -> str:
    before, rest = readme.split(README_MARKER)
    _, after = rest.split("\n\n", 1)
    return f"{before}{README_MARKER}{summarize_verdicts(result.claims)}\n\n{after}"


if __name__ == "__main__":
    judged = judge_stored_runs()
    PAGE.write_text(update_rows(PAGE.read_text("utf-8"), judged), "utf-8")
    README.write_text(update_readme(README.read_text("utf-8"), judged), "utf-8")
