"""Write the measured tables of the papers' guides and of the README from the stored results.

A page names each table in a comment above it. ``papers/claims.toml`` has the wording of the claims.
"""

import inspect
import io
import json
import math
import re
import shutil
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from shoal.cli.reproduce import reproduce
from shoal.papers.reproduce.cifar10 import forecast
from shoal.papers.reproduce.cifar10.plan import PlannedSeeds, load_plan
from shoal.papers.reproduce.context import ReproductionOptions
from shoal.papers.reproduce.harness import run_paper
from shoal.papers.reproduce.paper import (
    BETTER_THAN_CLAIMED,
    TOO_FEW_SEEDS,
    Claim,
    ClaimResult,
    ClaimVerdict,
    Paper,
    load_paper,
)
from shoal.papers.reproduce.result import ReproductionResult, format_value

DOCS = Path(__file__).parent
PAGES = [DOCS.parent / "README.md", *sorted(DOCS.glob("papers/*.md"))]
TABLE = re.compile(r"(<!-- docs/verdicts.py writes the table (\S+)\. -->\n\n)(?:\|.*\n)*")
RESULTS = DOCS.parent / "results"
COMMANDS = {command.name: command.callback for command in reproduce.registered_commands}
OPEN = f"open: {TOO_FEW_SEEDS}"
COUNTED_VERDICTS = (
    "shown",
    BETTER_THAN_CLAIMED,
    "contradicted",
    "no such effect at this scale",
    OPEN,
)
# The guide that takes a reproduction's claims until claims.toml places them.
GUIDES = {"dynamic": "dynamic-sgd", "leader": "leader-sgd", "batch-size": "batch-size"}


def judge_stored_runs() -> ReproductionResult:
    with TemporaryDirectory() as scratch:
        out = Path(scratch, "out")
        shutil.copytree(RESULTS / "cifar10", out, ignore=shutil.ignore_patterns("work"))
        options = ReproductionOptions(directory=out, processes=1)
        return run_paper(load_paper("cifar10"), options, io.StringIO())


def read_stored_verdicts(results: Path = RESULTS) -> dict[str, ClaimResult]:
    """Return the tested claims of the small-scale reproductions, by their ids."""
    verdicts = {}
    for path in sorted(results.glob("small-scale/*.json")):
        stored = json.loads(path.read_text("utf-8"))
        for claim in stored["claims"]:
            verdict = ClaimVerdict(claim["verdict"])
            reason = stored.get("not_shown", {}).get(claim["id"], "")
            if verdict is not ClaimVerdict.NOT_RUN:
                verdicts[claim["id"]] = ClaimResult(**claim | {"verdict": verdict}, reason=reason)
    return verdicts


def format_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def summarize_value(value: Any) -> str:
    if not isinstance(value, dict) or "interval" not in value:
        return format_value(value)
    low, high = value["interval"]
    interval = "" if math.isnan(low) else f" [{low:.2f}, {high:.2f}]".replace("inf", "∞")
    speed = f"{interval} times as fast to an error of {value.get('level', math.nan):g}"
    if "speedup" in value:
        return f"{value['speedup']:.2f}{speed}"
    if "speedup_at_least" in value:
        return f"At least {value['speedup_at_least']:.2f}{speed}"
    return f"{value.get('slope', value.get('difference')):+z.2f}{interval}"


def describe_measurement(value: Any, template: str) -> str:
    text = summarize_value(value)
    # A sentence or None stands for a failed or missing experiment, and has no fields.
    if not isinstance(value, str | None):
        fields = value if isinstance(value, dict) else {}
        text = template.format_map(fields | {"v": value, "summary": text})
    return re.sub(r"(?<!\w)-(?=[\d∞])", "\N{MINUS SIGN}", text)


def name_verdict(claim: ClaimResult, wording: Mapping[str, str]) -> str:
    """Return "shown", "not run", or why a claim is not shown."""
    if claim.verdict is not ClaimVerdict.NOT_SHOWN:
        return str(claim.verdict)
    reason = claim.reason or wording.get("reason", "")
    return OPEN if reason == TOO_FEW_SEEDS else reason


def describe_verdict(claim: ClaimResult, wording: Mapping[str, str]) -> str:
    name = name_verdict(claim, wording)
    return f"**{name}**" if claim.verdict is ClaimVerdict.NOT_SHOWN else name


def read_guides() -> dict[str, Any]:
    return tomllib.loads((DOCS / "papers" / "claims.toml").read_text("utf-8"))


def read_wordings() -> dict[str, dict[str, str]]:
    """Return each test's entry in ``claims.toml``, by its id."""
    tables = (table for guide in read_guides().values() for table in guide.values())
    return {id: each for table in tables for tests in table.values() for id, each in tests.items()}


def describe_command(paper: Paper, id: str) -> str:
    """Return the arguments of ``shoal reproduce`` that test a claim, and its id if they lack it."""
    (experiment,) = (e for e in paper.experiments if id in e.claims)
    options = inspect.signature(COMMANDS[paper.name]).parameters
    words = [paper.name]
    if "data" in options:
        words.append("--data DIR")
    if experiment.when == "long":
        words.append("--long")
    if "only" in options:
        return f"`{' '.join(words)} --only {id}`"
    return f"`{' '.join(words)}` ({id})"


def describe_claims(verdicts: Mapping[str, ClaimResult]) -> dict[str, str]:
    """Return each paper's main claims, and two tables that together have all but its smoke tests."""
    papers = {
        id: paper
        for paper in map(load_paper, COMMANDS)
        for experiment in paper.experiments
        for id in experiment.claims
    }
    guides = read_guides()
    entries = [
        (f"{guide}.{owner}", text, id, wording)
        for guide, owners in guides.items()
        for owner, claims in owners.items()
        for text, tests in claims.items()
        for id, wording in tests.items()
    ]
    placed = {id for _, _, id, _ in entries}
    if unknown := placed - set(papers):
        raise ValueError(f"No reproduction tests {sorted(unknown)}. Remove them from claims.toml.")
    for id, paper in papers.items():
        if id in placed:
            continue
        if paper.name not in GUIDES:
            raise ValueError(f"No guide lists the claim {id}. Add it to docs/papers/claims.toml.")
        claim = paper.claims[id]
        entries.append((f"{GUIDES[paper.name]}.paper", claim.claim, id, {"on": claim.criterion}))

    tables = defaultdict(list)
    previous = None
    for table, text, id, wording in entries:
        result = verdicts.get(id) or papers[id].claims[id].not_run()
        seeds = f"; {len(result.seeds)} seeds" if len(result.seeds) > 2 else ""
        row = [
            "" if text == previous else text,
            wording["on"] + seeds,
            describe_measurement(result.value, wording.get("measured", "{summary}")),
            describe_verdict(result, wording),
            describe_command(papers[id], id),
        ]
        tables[table].append([cell.replace("|", "\\|") for cell in row])
        if "main" in wording:
            tables[f"{table.partition('.')[0]}.main"].append([wording["main"], *row[2:4]])
        previous = text
    head = ["Claim", "Tested on", "Measured", "Verdict", "`shoal reproduce`"]
    main_head = ["The paper's claim (tested on)", "Measured", "Verdict"]
    return {
        name: format_table(main_head if name.endswith(".main") else head, rows)
        for name, rows in tables.items()
    }


def read_table(result: ReproductionResult, name: str) -> list[dict[str, Any]]:
    """Return the rows of an experiment's table in the report, each by column title."""
    (title,) = (e.settings["title"] for e in result.paper.experiments if e.name == name)
    (table,) = (table for table in result.tables if table.title == title)
    return [dict(zip(table.head, row, strict=True)) for row in table.values]


def describe_controls(result: ReproductionResult) -> str:
    errors = {
        (row["method"], row["model"]): row["mean of the last 3 errors"]
        for row in read_table(result, "leader-control")
    }
    trainings = [
        ("16 workers under Leader SGD: the leader, and the mean", "leader", "leader", "mean"),
        ("16 workers with `pull=0`: the leader, and the mean", "no-pull", "leader", "mean"),
        ("One worker: its last weights, and their running average", "single", "last", "average"),
    ]
    seeds = result.raw["leader-control"]["seeds"]
    rows = [
        [title, str(seeds[method]), errors[method, one], errors[method, averaged]]
        for title, method, one, averaged in trainings
    ]
    return format_table(["Training", "Seeds", "One model", "Averaged weights"], rows)


def describe_baselines(result: ReproductionResult) -> str:
    def describe(title: str, experiment: str, method: str, level: float) -> list[str]:
        rows = read_table(result, experiment)
        (row,) = (row for row in rows if (row["method"], row["to error"]) == (method, level))
        seeds = result.raw[experiment]["seeds"][method.split()[0]]
        seconds = [row["s at 1 Gbit/s"], row["s at 10 Gbit/s"]]
        return [title, str(seeds), row["last error"], f"{level:g}", *seconds]

    head = [
        "Method",
        "Seeds",
        "Last error",
        "Target error",
        "Seconds to it at 1 Gbit/s",
        "At 10 Gbit/s",
    ]
    rows = [
        describe("Leader SGD on 4 workers", "leader-4", "leader (mean)", 35),
        describe("EASGD's center on 4 workers", "leader-4", "easgd (center)", 35),
        describe("DOWNPOUR on 4 workers", "leader-4", "downpour (center)", 35),
        describe("Leader SGD on 16 workers", "leader-16", "leader (mean)", 40),
        describe("EASGD's mean on 16 workers", "leader-16", "easgd (mean)", 40),
        describe("One worker, for twice the steps of the 16", "leader-16", "single (mean)", 40),
    ]
    return format_table(head, rows)


def describe_outputs() -> str:
    """Compare Leader SGD's output models with all-reduce, on the runs of the claim L1."""
    stored = json.loads((RESULTS / "small-scale" / "leader-long.json").read_text("utf-8"))
    (table,) = (table for table in stored["tables"] if "leader" in table["columns"])
    runs = [dict(zip(table["columns"], row, strict=True)) for row in table["rows"]]
    all_reduce = {run["p"]: run["mean"] for run in runs if run["method"] == "synchronous SGD"}
    rows = [
        [str(run["p"]), str(run["tau"]), all_reduce[run["p"]], run["mean"], run["leader"]]
        for run in runs
        if run["method"] == "LSGD"
    ]
    return format_table(["Workers", "`sync_every`", "All-reduce", "The mean", "The leader"], rows)


def describe_curve(result: ReproductionResult) -> str:
    rows = read_table(result, "batch-size")
    head = ["Global batch", *(f"{row['global batch']:,}" for row in rows)]
    steps = ["Median steps to an error of 60", *(f"{row['median steps']:,.0f}" for row in rows)]
    seeds = ["Seeds that reached it", *(row["seeds at the goal"] for row in rows)]
    return format_table(head, [steps, seeds])


def describe_precisions(result: ReproductionResult) -> str:
    rows = []
    for name, raw in result.raw.items():
        new = f". New seeds: {raw['new_seeds']['precision']}" if "new_seeds" in raw else ""
        rows.append([f"`{name}`", raw.get("precision", "not run") + new])
    return format_table(["Experiment", "Precision"], rows)


def read_extensions(result: ReproductionResult) -> dict[str, dict[str, ClaimResult]]:
    """Return the ``earlier``, ``alone`` and ``together`` results of each claim that has its new seeds."""
    return {
        id: {part: ClaimResult(**fields) for part, fields in parts.items()}
        for raw in result.raw.values()
        for id, parts in raw.get("new_seeds", {}).get("claims", {}).items()
    }


def find_planned_seeds(result: ReproductionResult, id: str) -> PlannedSeeds:
    """Return the seeds that were planned for the experiment of a claim."""
    plan = load_plan()
    (experiment,) = (e for e in result.paper.experiments if id in e.claims)
    (planned,) = (plan[each] for each in experiment.claims if each in plan and plan[each].count)
    return planned


def describe_needed_seeds(claim: Claim, spread: forecast.Spread, planned: PlannedSeeds) -> str:
    """Give the seeds that would decide a claim, and their CPU-hours at the cost of the planned ones."""
    needed = forecast.count_needed_seeds(claim, spread)
    return f"{needed} ({needed * planned.hours_per_seed:.1f})" if needed else "too many"


def is_undecided(result: ReproductionResult, judged: ClaimResult) -> bool:
    """A tie is undecided also while the method is known to be better, but not by how much."""
    if judged.reason not in (TOO_FEW_SEEDS, BETTER_THAN_CLAIMED):
        return False
    return not forecast.is_decided(result.paper.claims[judged.id], judged.value["interval"])


def read_spread(result: ReproductionResult, judged: ClaimResult, added: int = 0) -> forecast.Spread:
    (study,) = (e.settings for e in result.paper.experiments if e.name == "batch-size")
    return forecast.Spread.from_result(judged, study["settings"]["confirm_seeds"] + added)


def describe_plan(result: ReproductionResult) -> str:
    """List the seeds that would decide each claim that its first seeds left open, and the planned ones."""
    plan = load_plan()
    earlier = {id: parts["earlier"] for id, parts in read_extensions(result).items()}
    first = (earlier.get(claim.id, claim) for claim in result.claims)
    claims = {claim.id: claim for claim in first if is_undecided(result, claim)}
    if claims.keys() != plan.keys():
        raise ValueError(f"plan.toml must list exactly the open claims: {sorted(claims)}.")
    rows = []
    for id, planned in plan.items():
        spread = read_spread(result, claims[id])
        row = [f"`{id}`", describe_measurement(claims[id].value, "{summary}"), str(spread.seeds)]
        row.append(describe_needed_seeds(result.paper.claims[id], spread, planned))
        if planned.count:
            chance = forecast.estimate_chance(result.paper.claims[id], spread, planned.count)
            row += [
                f"{planned.count} ({planned.count * planned.hours_per_seed:.1f})",
                f"{chance:.0%}",
            ]
        else:
            row += ["none", ""]
        rows.append(row)
    head = [
        "Claim",
        "On its first seeds",
        "Seeds",
        "New seeds needed (CPU-hours)",
        "Planned",
        "Its chance",
    ]
    return format_table(head, rows)


def describe_new_seeds(result: ReproductionResult) -> str:
    """Give each claim's new seeds alone and with the earlier ones, once all have run."""
    plan, extensions = load_plan(), read_extensions(result)
    rows = []
    for id in dict.fromkeys([*plan, *extensions]):
        if id in extensions:
            alone, together = extensions[id]["alone"], extensions[id]["together"]
            row = [f"`{id}`"]
            for each in (alone, together):
                figure = describe_measurement(each.value, "{summary}")
                row.append(f"{figure}: {describe_verdict(each, {})}")
            needed = ""
            if is_undecided(result, together):
                planned = find_planned_seeds(result, id)
                spread = read_spread(result, together, planned.count)
                needed = describe_needed_seeds(result.paper.claims[id], spread, planned)
            rows.append([*row, needed])
        elif plan[id].count:
            rows.append([f"`{id}`", "Not all have run", "", ""])
    head = ["Claim", "New seeds alone", "With the earlier ones", "Further seeds needed (CPU-hours)"]
    return format_table(head, rows)


def count_verdicts(longest: Iterable[ClaimResult], smaller: Iterable[ClaimResult]) -> str:
    """Count the verdicts by the size of the runs, for the papers' claims and for shoal's own."""
    wordings = read_wordings()
    own = {id for g in read_guides().values() for tests in g["shoal"].values() for id in tests}
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for size, claims in (("longest", longest), ("smaller", smaller)):
        for claim in claims:
            owner = "shoal's own" if claim.id in own else "The papers'"
            verdict = name_verdict(claim, wordings.get(claim.id, {}))
            counts[f"{owner}, in the {size} runs"][verdict] += 1
    found = (verdict for row in counts.values() for verdict in row)
    verdicts = list(dict.fromkeys([*COUNTED_VERDICTS, *found]))
    rows = [[title, *(str(counts[title][v]) for v in verdicts)] for title in sorted(counts)]
    return format_table(["Claims", *map(str.capitalize, verdicts)], rows)


def render_pages(result: ReproductionResult) -> dict[Path, str]:
    """Return each page with its tables rewritten. ``result`` is that of the CIFAR-10 runs."""
    smaller = read_stored_verdicts()
    tables = describe_claims(smaller | {claim.id: claim for claim in result.claims}) | {
        "counts": count_verdicts(result.claims, smaller.values()),
        "controls": describe_controls(result),
        "baselines": describe_baselines(result),
        "outputs": describe_outputs(),
        "curve": describe_curve(result),
        "plan": describe_plan(result),
        "new-seeds": describe_new_seeds(result),
        "precisions": describe_precisions(result),
    }
    pages = {
        path: TABLE.sub(lambda found: found[1] + tables.pop(found[2]), path.read_text("utf-8"))
        for path in PAGES
    }
    if tables:
        raise ValueError(f"No page has the tables {sorted(tables)}. Add a comment for each.")
    return pages


if __name__ == "__main__":
    for page, text in render_pages(judge_stored_runs()).items():
        page.write_text(text, "utf-8")
