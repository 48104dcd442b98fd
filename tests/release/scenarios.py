"""What a user does with stored files. The recorder and the tests run the same functions.

Each scenario works in the current directory, uses public interfaces only and returns JSON data.
"""

import contextlib
import io
import json
import subprocess
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file

from shoal.cli import main
from shoal.report.run import load_run
from shoal.study import load_workload
from tests.release.programs import train

FIXTURES = Path(__file__).parent / "fixtures"
PROGRAMS = Path(__file__).parent / "programs"

# (mode, workers); 0 resumes in this process. Background modes are deterministic on one worker only.
RESUMES = [
    ("allreduce", 0),
    ("leader", 0),
    ("diloco", 0),
    ("leader", 2),
    ("parameter_server", 1),
    ("background", 1),
    ("groups", 2),
]
WORKLOADS = ["digits_mlp", "digits_tiny", "fashion_cnn", "fashion_fc", "fashion_fc_64x3"]


def run_cli(*arguments):
    with contextlib.redirect_stdout(io.StringIO()) as output:
        exit_code = main([*arguments, "--json"])
    assert output.getvalue(), f"shoal {arguments} exited with {exit_code}"
    return {"exit_code": exit_code, **json.loads(output.getvalue())}


def launch(mode, workers, *, interrupt=False):
    command = [sys.executable, "-m", "shoal", "run", "--run-dir=run", "--no-report"]
    command += [f"--workers={workers}", *(["--groups=2"] if mode == "groups" else [])]
    script = [train.__file__, mode]
    command += [*script, "--interrupt"] if interrupt else ["--resume", *script]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == (75 if interrupt else 0), done.stdout + done.stderr


def resume_training(mode, workers):
    if workers:
        launch(mode, workers)
    else:
        train.train(mode)
    results = [json.loads(path.read_text()) for path in Path().glob("worker-*.json")]
    return {
        "workers": sorted(results, key=lambda result: result["trained"]),
        "model": {name: value.tolist() for name, value in load_file("final.safetensors").items()},
    }


def summarize_curves(document):
    summary = {key: document[key] for key in ("exit_code", "study", "searches", "done")}
    return {**summary, "points": [goal["points"] for goal in document["goals"]]}


def resume_study():
    document = run_cli("study", "run", "study.toml", "--out=study", "--processes=1", "--confirm=0")
    lines = [
        line for path in Path("study/rows").iterdir() for line in path.read_text().splitlines()
    ]
    # A paused trial that restarts from step 0 reaches the same result, but in a new attempt.
    attempts = {json.loads(line).get("attempt") for line in lines} - {None}
    return {**summarize_curves(document), "attempts": len(attempts)}


def analyze_imported_table():
    return summarize_curves(
        run_cli("study", "curve", "table", "--goal=val/cross_entropy_error<0.3")
    )


def fingerprint(name):
    sizes = {"train_samples": 64, "val_samples": 64} if name.startswith("fashion") else {}
    return load_workload(name, sizes).fingerprint


def run_pickled_models():
    x = train.make_data()[0][:8]
    return {
        name: {"train": model.train()(x).tolist(), "eval": model.eval()(x).tolist()}
        for name, model in torch.load("models.pt", weights_only=False).items()
    }


def simulate():
    return run_cli("simulate", str(PROGRAMS / "simulation.toml"), "--out=simulation")


def read_run_logs():
    run = load_run(Path("run"))
    return {
        "report_exists": Path(run_cli("report", "run")["report"]).is_file(),
        "config": run.config,
        "counts": dict(run.counts),
        "finished": run.finished,
        "steps": len(run.steps),
        "events": [event["kind"] for event in run.events],
        "rounds": list(run.rounds),
        "workers": [worker.name for worker in run.workers],
    }
