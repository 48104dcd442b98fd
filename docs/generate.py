"""Generate the reference pages, and the marked sections of other pages. ``make docs`` runs this."""

import importlib
import inspect
import pkgutil
import re
import runpy
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import typer

import shoal.cli
from shoal._support.patches import list_declared
from shoal.distributed.elastic import timeouts
from shoal.papers.recipes.config import read_catalog
from shoal.sync.conflicts import CONFLICTS

DOCS = Path(__file__).parent
NOTICE = "<!-- Generated from the source by `make docs`. Do not edit. -->"
SECTION = re.compile(
    r"(?P<start><!-- docs/generate.py writes the section (?P<name>\w+)\. -->)"
    r"(?:(?!<!--).)*(?P<end><!-- The section ends here\. -->)",
    flags=re.DOTALL,
)


class Subject(NamedTuple):
    """A page of the API reference.

    Among its ``names``, a module stands for its exports and a class for itself and its members.
    Those that a page names directly appear only there.
    """

    title: str
    summary: str
    names: Sequence[str]


def qualify(prefix: str, names: str) -> list[str]:
    return [f"{prefix}.{name}" for name in names.split()]


API = {
    "init": Subject(
        "Starting a worker",
        "The calls that come before the [training loop](porting.md).",
        qualify("shoal", "init init_process_group"),
    ),
    "fleet": Subject(
        "The fleet and its loops",
        "The run's counters, and the calls of each [loop style](porting.md#choose-a-loop-style).",
        ["shoal.Fleet"],
    ),
    "evaluation": Subject(
        "Evaluation and logging",
        "Scores, predictions, trackers and collectives [between steps](porting.md#evaluate-log-and-stop).",
        qualify("shoal.Fleet", "evaluate predict log gather all_reduce probe"),
    ),
    "state": Subject(
        "State and saving",
        "What [joiners and checkpoints](state.md) get, and how to save the model.",
        qualify("shoal.Fleet", "register ignore_state save checkpoint on_state_loaded"),
    ),
    "steps": Subject(
        "The step API",
        "For a framework that owns its training loop.",
        ["shoal.Fleet.begin_step", "shoal.fleet.training_step.TrainingStep"],
    ),
    "integrations": Subject(
        "Frameworks",
        "For [Lightning, Hugging Face trainers](trainers.md) and [Accelerate](porting.md#accelerate).",
        qualify(
            "shoal.integrations", "lightning transformers accelerate accelerate.Accelerator.epochs"
        ),
    ),
    "batch-policies": Subject(
        "Batch policies",
        "How the [global batch](concepts.md#batch-size) follows the workers. Pass one as `batch_policy=`.",
        qualify("shoal", "Proportional Constant Capped Growing"),
    ),
    "scaling": Subject(
        "Scaling rules",
        "How the [learning rate](concepts.md#learning-rate) follows the batch. Pass one as `scaling=`.",
        qualify(
            "shoal.scaling",
            "Unscaled Dynamic SquareRoot Linear Measured AdaScale Legw NoiseMatched by_name",
        ),
    ),
    "schedules": Subject(
        "Schedules",
        "How the learning rate follows the samples seen. Pass one as `schedule=`.",
        [
            *qualify(
                "shoal.schedules", "constant linear_warmup linear_decay cosine polynomial step"
            ),
            "shoal.schedules",
        ],
    ),
    "sync": Subject(
        "Sync rules",
        "How the workers [synchronize](sync-rules.md). Pass one as `sync=`.",
        qualify(
            "shoal.sync",
            "AllReduce SparseLoCo DiLoCo LocalSGD Leader LeaderGated BMUF Downpour EASGD EAMSGD "
            "Independent Lookahead PowerSGD SGP SlowMo by_name",
        ),
    ),
    "custom-scaling": Subject(
        "Writing a scaling rule",
        "The interface and helpers for [a scaling rule of your own](contributing.md#extending-shoal).",
        ["shoal.scaling.Rule", "shoal.scaling.Schedule", "shoal.scaling"],
    ),
    "custom-sync": Subject(
        "Writing a sync rule",
        "The interface and helpers for [a sync rule of your own](contributing.md#extending-shoal).",
        ["shoal.sync.SyncRule", "shoal.sync"],
    ),
    "studies": Subject(
        "Studies and reports",
        "Workloads and search spaces for [studies](advice.md#batch-size-studies), and a run's report.",
        qualify("shoal", "study.Workload study.StudySpec study recipes report"),
    ),
    "data": Subject(
        "Data helpers",
        "The examples' data sets, and the functions that order and split samples.",
        ["shoal.data"],
    ),
    "errors": Subject(
        "Errors and virtual workers",
        "shoal's exceptions, and scripted joins and failures in one process.",
        ["shoal.ShoalError", "shoal"],
    ),
}
# The order in which these interfaces are called is in the docstring of their module.
WITH_MODULE_DOCSTRING = {"Rule", "SyncRule"}
WITH_MEMBERS = {"Fleet", "TrainingStep", "Rule", "SyncRule", "Exchange"}
ESCAPES = {"*": "\\*", "<": "&lt;"}


def format_prose(text: str) -> str:
    text = re.sub(r":\w+:`~?", "`", text).replace("``", "`")
    parts = re.sub(r"::$", ":", text, flags=re.MULTILINE).split("`")
    # Asterisks are literal, except for a pair around a *term*.
    literal = r"((?<![\w*])\*[a-z][a-z -]*\*(?![\w*]))|([*<])(?=\S)"
    parts[::2] = [
        re.sub(literal, lambda found: found[1] or ESCAPES[found[2]], part) for part in parts[::2]
    ]
    return "`".join(parts)


def format_docstring(text: str | None) -> Iterator[str]:
    """Convert a Google-style docstring to Markdown blocks."""
    for block in inspect.cleandoc(text or "").split("\n\n"):
        heading, _, body = block.partition("\n")
        body = textwrap.dedent(body)
        if heading in ("Args:", "Attributes:", "Raises:"):
            items = re.sub(r"^([\w*][\w*, ]*):", r"- `\1`:", body, flags=re.MULTILINE)
            yield f"**{heading}**\n\n{format_prose(items)}"
        elif heading in ("Returns:", "Note:"):
            yield f"**{heading}**\n\n{format_prose(body)}"
        elif heading.startswith(("Source:", "Deviates:")):
            yield re.sub(r"(?m)^(Source:|Deviates:)", r"\n**\1**", format_prose(block)).lstrip()
        elif heading == "Example:":
            yield f"**{heading}**\n\n```pycon\n{body}\n```"
        elif block.startswith("    "):
            yield f"```text\n{textwrap.dedent(block)}\n```"
        elif block:
            yield format_prose(block)


def format_signature(name: str, value: Any) -> str:
    parts = []
    for parameter in inspect.signature(value).parameters.values():
        if parameter.name in ("self", "unknown") or parameter.name.startswith("_"):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not any(p[0] == "*" for p in parts):
            parts.append("*")
        text = str(parameter.replace(annotation=parameter.empty))
        parts.append(re.sub(r"<function (\S+) at \w+>", r"\1", text))
    call = textwrap.fill(f"{name}({', '.join(parts)})", 100, subsequent_indent="    ")
    return f"```python\n{call}\n```"


def describe_object(path: str, value: Any, placed: set[Any], level: int = 2) -> Iterator[str]:
    """Describe a class or function, without the members that are ``placed`` elsewhere."""
    name = path.rpartition(".")[2]
    yield f"{'#' * level} `{path.replace('shoal.Fleet.', 'Fleet.')}`"
    has_signature = inspect.isfunction(value) or inspect.isfunction(value.__init__)
    if has_signature and name not in WITH_MEMBERS:
        yield format_signature(name, value)
    yield from format_docstring(value.__doc__)
    if name in WITH_MODULE_DOCSTRING:
        yield from format_docstring(inspect.getmodule(value).__doc__)
    if name in WITH_MEMBERS:
        for key, member in vars(value).items():
            is_documented = inspect.isfunction(member) or isinstance(member, property)
            if key[0] != "_" and is_documented and member not in placed:
                yield from describe_object(f"{name}.{key}", member, placed, level + 1)


def find_exports(path: str) -> dict[str, Any]:
    module = pkgutil.resolve_name(path)
    if not inspect.ismodule(module):
        return {path: module}
    names = getattr(module, "__all__", None) or [
        name for name, value in vars(module).items() if inspect.getmodule(value) is module
    ]
    return {f"{path}.{name}": getattr(module, name) for name in names if name[0] != "_"}


def describe_subject(subject: Subject, placed: set[Any]) -> Iterator[str]:
    yield subject.summary
    for path in subject.names:
        for name, value in find_exports(path).items():
            is_documented = inspect.isclass(value) or inspect.isfunction(value)
            if is_documented and (name == path or value not in placed):
                placed.add(value)
                yield from describe_object(name, value, placed)


def describe_api() -> dict[str, list[str]]:
    """Return the blocks of the index and of each subject's page."""
    placed = {pkgutil.resolve_name(path) for subject in API.values() for path in subject.names}
    pages = {}
    rows = ["| Page | Subject |", "|---|---|"]
    for name, subject in API.items():
        text = "\n\n".join(describe_subject(subject, placed))
        # Links in docstrings are relative to docs/.
        text = re.sub(r"\]\((?=[\w/-]+\.md)", "](../", text)
        pages[f"api/{name}.md"] = [f"# {subject.title}", NOTICE, text]
        rows.append(f"| [{subject.title}](api/{name}.md) | {subject.summary} |")
    public = "All names on these pages are [public](architecture.md#public-names)."
    return pages | {"api.md": ["# API reference", NOTICE, public, "\n".join(rows)]}


def describe_command(path: str, command: Any) -> Iterator[str]:
    yield f"## `{path}`"
    yield from format_docstring(command.help)
    sections: dict[str, list[str]] = {"": []}  # as in --help
    for parameter in command.params:
        if parameter.hidden:
            continue
        if parameter.param_type_name == "argument":
            usage = parameter.metavar or parameter.name.upper()
        else:
            usage = ", ".join(parameter.opts + parameter.secondary_opts)
            if not parameter.is_flag:
                usage += f" {parameter.metavar or 'VALUE'}"
        default = "required" if parameter.required else parameter.default
        default = "" if default is None or default is False else str(default)
        if getattr(parameter, "show_default", True) is False and not parameter.required:
            default = ""
        cells = [f"`{usage}`", default, format_prose(" ".join((parameter.help or "").split()))]
        rows = sections.setdefault(getattr(parameter, "rich_help_panel", None) or "", [])
        rows.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    for title, rows in sections.items():
        if title:
            yield f"### {title}"
        if rows:
            yield "\n".join(["| Argument | Default | Description |", "|---|---|---|", *rows])
    for name, subcommand in getattr(command, "commands", {}).items():
        if not subcommand.hidden:
            yield from describe_command(f"{path} {name}", subcommand)


def describe_timeouts() -> Iterator[str]:
    yield "## Timeouts"
    yield "Set with `shoal run --timeout NAME=SECONDS`. Some grow with the size of the fleet."
    defaults = timeouts.ElasticTimeouts()
    arguments = inspect.cleandoc(defaults.__doc__ or "").partition("Args:")[2]
    meanings = dict(re.findall(r"^    (\w+): (.*(?:\n {8}.*)*)", arguments, flags=re.MULTILINE))
    rows = ["| Name | Default | Meaning |", "|---|---|---|"]
    for name, field in timeouts.OPTIONS.items():
        meaning = " ".join(meanings[field].split())
        rows.append(f"| `{name}` | {getattr(defaults, field):g} | {format_prose(meaning)} |")
    yield "\n".join(rows)


def describe_recipes() -> Iterator[str]:
    yield "## Built-in recipes"
    rows = ["| Recipe | Paper | Variants |", "|---|---|---|"]
    for name, recipe in read_catalog().items():
        rows.append(f"| `{name}` | {recipe.paper} | {', '.join(recipe.variants)} |")
    yield "\n".join(rows)


def describe_conflicts() -> Iterator[str]:
    for title, is_inherent in (("Excluded by definition", True), ("Not implemented", False)):
        yield f"### {title}"
        rows = ["| Feature | With | Reason | Instead |", "|---|---|---|---|"]
        for one in CONFLICTS:
            if one.is_inherent == is_inherent:
                others = "; ".join(other.value for other in one.others)
                rows.append(f"| {one.feature.value} | {others} | {one.reason} | {one.advice} |")
        yield "\n".join(rows)


def describe_patches() -> Iterator[str]:
    root = Path(shoal.__file__).parent
    rows = ["| What | When | Why |", "|---|---|---|"]
    for path in sorted(root.rglob("*.py")):
        if re.search(r"= Patch\(", path.read_text()):
            name = ".".join(path.relative_to(root.parent).with_suffix("").parts)
            values = vars(importlib.import_module(name)).values()
            rows += [
                f"| {patch.target} | {patch.active} | {patch.purpose} |"
                for patch in list_declared()
                if any(value is patch for value in values)
            ]
    yield "\n".join(dict.fromkeys(rows))


def read_framework_tests() -> dict[str, Any]:
    return runpy.run_path(str(DOCS.parent / "tests" / "frameworks" / "table.py"))


def describe_frameworks() -> Iterator[str]:
    table = read_framework_tests()
    events = table["Event"]
    rows = [["Script", *(event.value for event in events)], ["---"] * (len(events) + 1)]
    for framework, mode in table["ROWS"]:
        cells = ["Keeps its size" if framework.refuses(event) else "Same" for event in events]
        rows.append([f"{framework.title}, {mode.value}", *cells])
    yield "\n".join(f"| {' | '.join(row)} |" for row in rows)


def describe_restart_commands() -> Iterator[str]:
    table = read_framework_tests()
    titles: dict[str, list[str]] = {}  # Some frameworks share a command.
    for framework in table["FRAMEWORKS"]:
        command = framework.format_command(table["Mode"].UNEDITED)
        titles.setdefault(command, []).append(framework.title)
    commands = [f"# {', and '.join(names)}\n{command}" for command, names in titles.items()]
    yield "```sh\n" + "\n\n".join(commands) + "\n```"


SECTIONS = {
    "architecture.md": {"patches": describe_patches},
    "limits.md": {"frameworks": describe_frameworks},
    "reference/scripts.md": {"conflicts": describe_conflicts},
    "restart.md": {"commands": describe_restart_commands},
}


def fill_sections(name: str) -> str:
    """Return a hand-written page with its generated sections rewritten."""
    text = (DOCS / name).read_text(encoding="utf-8")
    sections = SECTIONS[name]
    if [found["name"] for found in SECTION.finditer(text)] != list(sections):
        raise ValueError(f"{name} needs a start and an end marker for each of {list(sections)}.")

    def fill(found: re.Match[str]) -> str:
        return "\n\n".join([found["start"], *sections[found["name"]](), found["end"]])

    return SECTION.sub(fill, text)


def render_pages() -> dict[str, str]:
    command = typer.main.get_command(shoal.cli.application())
    _, *exit_codes = format_docstring(shoal.cli.__doc__)
    pages = {
        "cli.md": [
            "# CLI reference",
            NOTICE,
            *exit_codes,
            *describe_command("shoal", command),
            *describe_timeouts(),
            *describe_recipes(),
        ],
        **describe_api(),
    }
    generated = {name: "\n\n".join(blocks) + "\n" for name, blocks in pages.items()}
    return generated | {name: fill_sections(name) for name in SECTIONS}


if __name__ == "__main__":
    for name, text in render_pages().items():
        (DOCS / name).write_text(text, encoding="utf-8")
