"""Reports on a run directory written by a real ``Fleet``."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import shoal
from shoal.check.doctor.diagnose import examine, outlook, read_run
from shoal.distributed.virtual import VirtualEvent, VirtualWorld
from shoal.report import write_run_report
from shoal.report.run import load_run
from shoal.report.text import list_scores, summarize_run

pytestmark = pytest.mark.slow

SAMPLES = 400


@pytest.fixture
def trained(tmp_path: Path) -> Path:
    """Two epochs on 1 -> 3 -> 2 virtual workers, with a test after each."""
    torch.manual_seed(0)
    x = torch.randn(SAMPLES, 6)
    y = (x[:, 0] > 0).long()
    model = torch.nn.Linear(6, 2)
    world = VirtualWorld(
        1,
        [
            VirtualEvent(kind="join", workers=2, at_samples=120),
            VirtualEvent(kind="kill", workers=1, at_samples=600),
        ],
    )
    fleet = shoal.init(
        model,
        torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9),
        scaling=shoal.scaling.Dynamic(reference_batch=8),
        world=world,
        run_dir=tmp_path / "run",
    )
    for _ in fleet.epochs(2):
        for a, b in fleet.batches((x, y), local_batch=8):
            fleet.backward(torch.nn.functional.cross_entropy(model(a), b))
            fleet.step()
        fleet.evaluate((x, y), right, name="test")
    fleet.close()
    return tmp_path / "run"


def right(model: torch.nn.Module, batch: tuple[torch.Tensor, torch.Tensor]):
    x, y = batch
    return {"accuracy": ((model(x).argmax(1) == y).sum(), len(y))}


def test_page_matches_the_run(trained: Path) -> None:
    run = load_run(trained)
    rows = [json.loads(line) for line in (trained / "events.jsonl").read_text().splitlines()]
    scores = [row["scores"]["accuracy"] for row in rows if row["kind"] == "evaluate"]
    text = summarize_run(run)
    assert f"Trained {2 * SAMPLES} samples on 1 to 3 workers" in text
    assert "2 changes of membership, one unannounced" in text
    assert "every sample used exactly once per epoch" in text
    assert f"test accuracy {scores[-1]:.3g}" in text
    assert run.counts == {"used": 2 * SAMPLES, "repeated": 0, "missed": 0}
    assert run.config["local_batch"] == 8
    assert run.finished
    assert not run.notes
    assert [worker.samples for worker in run.workers] == [None]
    page = write_run_report(trained).read_text()
    assert "Linear" in page
    assert "dynamic" in page


def test_headline_counts_the_samples_that_the_last_step_did_not_know_of(trained: Path) -> None:
    with (trained / "events.jsonl").open("a") as file:
        print(json.dumps({"kind": "finish", "samples": 2 * SAMPLES + 8}), file=file)
    assert f"Trained {2 * SAMPLES + 8} samples" in summarize_run(load_run(trained))


def test_headline_has_the_score_of_the_saved_model(tmp_path: Path) -> None:
    data = (torch.randn(16, 6), torch.zeros(16, dtype=torch.long))
    model = torch.nn.Linear(6, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    fleet = shoal.init(
        model, optimizer, sync=shoal.sync.Leader(sync_every=2, pull=0.1), run_dir=tmp_path
    )
    for _ in fleet.epochs(1):
        for x, y in fleet.batches(data, local_batch=8):
            fleet.backward(torch.nn.functional.cross_entropy(model(x), y))
            fleet.step()
    fleet.evaluate(data, lambda *_: {"accuracy": (1, 4)}, name="test")
    fleet.evaluate(data, lambda *_: {"accuracy": (3, 4)}, name="test", which="mean")
    fleet.close()
    run = load_run(tmp_path)
    assert summarize_run(run).endswith("test accuracy 0.25.")
    assert list_scores(run.evaluations[-1], losses=False) == [("test accuracy (mean model)", 0.75)]
    stale = replace(run, evaluations=({**run.evaluations[0], "step": 1}, run.evaluations[1]))
    assert summarize_run(stale).endswith("test accuracy (mean model) 0.75.")


def test_doctor_reads_the_run_configuration(trained: Path) -> None:
    assert not (trained / "run.json").exists()
    config = read_run(trained)[0]
    assert [entry.workers for entry in outlook(config)] == [1, 2, 3]
    assert [entry.global_batch for entry in outlook(config)] == [8, 16, 24]
    assert not [check for check in examine(trained) if check.name == "configuration"]


def test_supervisor_configuration_format_is_accepted(trained: Path) -> None:
    config = read_run(trained)[0]
    document = {"config": dict(config), "workers": "1:4", "command": ["python", "train.py"]}
    (trained / "run.json").write_text(json.dumps(document))
    wrapped = read_run(trained)[0]
    assert wrapped["workers"] == 2
    assert wrapped["workers_asked"] == "1:4"
    assert outlook(wrapped) == outlook(config)
    assert load_run(trained).config == wrapped
