"""The examples in the README and the guides run, and their links resolve."""

import re
from pathlib import Path

import pytest
import torch
from torch import nn

import shoal

ROOT = Path(__file__).parents[2]


def find_examples(page):
    """Return the page's Python blocks that import shoal."""
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), flags=re.DOTALL)
    return [block for block in blocks if "import shoal" in block]


def test_the_guide_trains(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (loop,) = find_examples("docs/elastic.md")
    exec(compile(loop, "elastic.md", "exec"), {"__name__": "__main__"})
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["0", "1", "2"]


def test_the_readme_trains(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (loop,) = find_examples("README.md")
    model = nn.Linear(2, 2)
    data = (torch.randn(640, 2), torch.randint(0, 2, (640,)))
    names = {
        "model": model,
        "optimizer": torch.optim.SGD(model.parameters(), lr=0.1),
        "loss_fn": nn.functional.cross_entropy,
        "train_set": data,
        "test_set": data,
        "metric_fn": lambda model, batch: {"loss": (model(batch[0]).sum(), len(batch[0]))},
    }
    exec(compile(loop, "README.md", "exec"), names)
    assert names["fleet"].samples_seen == 10 * 640
    assert shoal.__name__ in loop and (tmp_path / "model.safetensors").exists()


@pytest.mark.parametrize(
    "page", ["README.md", *(f"docs/{p.name}" for p in (ROOT / "docs").glob("*.md"))]
)
def test_relative_links_resolve(page):
    links = re.findall(r"\]\(([^)#:]+)(?:#[^)]*)?\)", (ROOT / page).read_text())
    assert all((ROOT / page).parent.joinpath(link).exists() for link in links), links
