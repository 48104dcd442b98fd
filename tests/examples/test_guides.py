"""The docs' examples run, their commands parse, their links resolve and the reference is current."""

import math
import re
import runpy
import shlex
import tomllib
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import shoal
from shoal.cli import build_command
from shoal.study import load_spec, load_workload
from shoal.study.analysis.steps_to_result import FEW_STEPS

ROOT = Path(__file__).parents[2]
PAGES = sorted(str(p.relative_to(ROOT)) for p in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])


def read(page):
    return (ROOT / page).read_text(encoding="utf-8")


def find_blocks(page, language):
    return re.findall(rf"```{language}\n(.*?)```", read(page), flags=re.DOTALL)


def select_side(diff, sign):
    return "\n".join(line[1:] for line in diff.splitlines() if line[:1] in (" ", sign))


def run_example(code, **names):
    try:
        exec(code, names)
    finally:
        if "fleet" in names:
            names["fleet"].close()
    return names


def make_context():
    """Build the objects that the guides' fragments assume."""
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    data = TensorDataset(torch.randn(32, 2), torch.randint(2, (32,)))
    return {
        "torch": torch,
        "shoal": shoal,
        "model": model,
        "optimizer": torch.optim.SGD(model.parameters(), lr=0.1),
        "loss_fn": nn.functional.cross_entropy,
        "train_set": data,
        "test_set": data,
        "loader": DataLoader(data, batch_size=8),
        "accuracy": lambda m, b: {"accuracy": ((m(b[0]).argmax(1) == b[1]).sum(), len(b[1]))},
    }


DIFFS = [
    diff for page in ("porting", "data", "loops") for diff in find_blocks(f"docs/{page}.md", "diff")
]
# The examples with DDP and with a loader of their own have separate tests.
FRAGMENTS = [
    *(
        select_side(diff, "+")
        for diff in DIFFS
        if "shoal.init" in diff and "TokenLoader" not in diff and "DistributedData" not in diff
    ),
    *find_blocks("docs/sync-rules.md", "python"),
    *find_blocks("docs/state.md", "python"),
]


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_the_example_for_advice_trains_and_saves():
    assert run_example(read("examples/quadrants.py"))["fleet"].samples_seen == 3 * 2048
    assert Path("model.safetensors").exists()


def test_readme_figures_are_in_the_sections_that_they_cite():
    sections = {
        section.partition("\n")[0].lower().replace(" ", "-"): section
        for section in read("docs/results.md").split("\n## ")
    }
    rows = re.findall(r"\(docs/results.md#([\w-]+)\) \|(.*)", read("README.md"))
    figure = re.compile(r"(?<![\d-])\d+(?:\.\d+)?(?: of \d+| s\b)?")
    assert rows
    for anchor, row in rows:
        assert set(figure.findall(row)) <= set(figure.findall(sections[anchor])), anchor


def test_sample_advice_is_the_stored_output():
    shown = find_blocks("docs/advice.md", "console")[0]
    assert shown == read("results/advice/accelerate_autoencoder/advice.txt")


def test_tutorial_example_learns():
    (code,) = find_blocks("docs/tutorial.md", "python")
    assert run_example(code)["scores"]["accuracy"] > 0.9


def test_ported_loop_equals_the_plain_loop():
    (diff,) = [diff for diff in DIFFS if "fleet.clip_grad_norm_" in diff]
    plain, ported = (run_example(select_side(diff, sign), **make_context()) for sign in "-+")
    assert torch.equal(plain["model"].weight, ported["model"].weight)


@pytest.mark.parametrize("index", range(len(FRAGMENTS)))
@pytest.mark.fast_cases(2)
def test_fragment_trains(index):
    trained = run_example(FRAGMENTS[index], **make_context())["model"]
    assert not torch.equal(trained.weight, make_context()["model"].weight)


def test_the_second_model_is_in_the_checkpoint():
    (diff,) = [diff for diff in DIFFS if "discriminator" in diff]

    def run(**options):
        discriminator = nn.Linear(2, 1)
        names = make_context() | {"discriminator": discriminator}
        nn.init.constant_(discriminator.bias, float(not options))
        names["discriminator_optimizer"] = torch.optim.SGD(discriminator.parameters(), lr=0.1)
        names["shoal"] = SimpleNamespace(init=partial(shoal.init, run_dir="run", **options))
        run_example(select_side(diff, "+") + "\nfleet.checkpoint()", **names)
        return discriminator.bias.item()

    shoal.init_process_group()
    try:
        assert [run(), run(resume=True)] == [1.0, 1.0]
    finally:
        torch.distributed.destroy_process_group()


def test_study_example_loads(tmp_path):
    Path("regression.py").write_text(find_blocks("docs/advice.md", "python")[0])
    Path("study.toml").write_text(find_blocks("docs/advice.md", "toml")[0])
    spec = load_spec("study.toml")
    workload = load_workload(spec.workload, {}, base=tmp_path)
    assert spec.goals[0].metric.removeprefix("val/") in workload.metrics


def test_study_example_needs_enough_steps_to_resolve():
    """Even without gradient noise, no rate reaches the goal in too few steps. Some reach it in time."""
    workload = run_example(find_blocks("docs/advice.md", "python")[0])["workload"]()
    study = tomllib.loads(find_blocks("docs/advice.md", "toml")[0])
    space = study["curves"]["sgd"]["space"]["lr"]
    rates = torch.logspace(math.log10(space["min"]), math.log10(space["max"]), 100)
    x, y = workload.train
    weights = torch.zeros(x.shape[1], len(rates))
    is_reached = []
    for _ in range(10 * FEW_STEPS):
        errors = x @ weights - y[:, None]
        is_reached.append((errors.square().mean(0) < study["goals"][0]["value"]).any())
        weights -= rates * 2 * (x.T @ errors) / len(x)
    assert not any(is_reached[:FEW_STEPS]) and is_reached[-1]


def test_commands_and_options_exist():
    root = build_command()
    text = "".join(block for page in PAGES for block in find_blocks(page, "sh"))
    for line in re.findall(r"^shoal (.*)", text.replace("\\\n", " "), flags=re.MULTILINE):
        command, words = root, shlex.split(line.removesuffix("&"), comments=True)
        while hasattr(command, "commands"):
            command = command.commands[words.pop(0)]
        assert command.make_context("shoal", words).params, line


@pytest.mark.parametrize("page", PAGES)
def test_links_resolve(page):
    for path, anchor in re.findall(r"\]\(([^)#:\s]*)(?:#([^)]*))?\)", read(page)):
        target = (ROOT / page).parent / path if path else ROOT / page
        assert target.exists()
        if anchor:
            headings = re.findall(r"^#+ (.*)", read(target).lower(), flags=re.MULTILINE)
            assert anchor in [re.sub(r"[^\w -]", "", text).replace(" ", "-") for text in headings]


def test_architecture_paths_exist():
    paths = re.findall(
        r"`(?!src/|tests/|docs/)(\w+/(?:\w+/)*(?:\w+\.py)?)`", read("docs/architecture.md")
    )
    assert paths and [path for path in paths if not (ROOT / "src/shoal" / path).exists()] == []


def test_repository_paths_exist():
    text = "".join(read(page) for page in PAGES)
    paths = re.findall(r"`((?:src|tests|examples|benchmarks|results)/[\w/.]*)`", text)
    assert paths and [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.slow
def test_reference_is_current():
    pages = runpy.run_path(str(ROOT / "docs/generate.py"))["render_pages"]()
    stale = [name for name, text in pages.items() if text != read(f"docs/{name}")]
    assert not stale, "Run `make docs`."
