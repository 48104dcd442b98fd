"""What a user does with stored files. The recorder and the tests run the same functions.

Each scenario works in the current directory, uses public interfaces only and returns JSON data.
"""

import contextlib
import io
import json
import os
import shlex
import tarfile
import tempfile
from pathlib import Path

import torch
from safetensors.torch import load_file

from shoal._support.bucket import Bucket
from shoal.cli import main
from shoal.report.run import load_run
from shoal.study import load_workload
from tests.release.programs import frameworks, last_outer_step, script_state, train
from tests.support import forked
from tests.support.processes import WorkerProcesses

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
RESUMES_0_2 = [
    *RESUMES,
    ("groups_mean", 2),
    ("local_sgd", 2),
    ("total_count", 1),
    ("fixed_shards", 2),
    ("nested_leaders", 0),
    ("gated", 0),
    ("powersgd", 0),
    ("slowmo", 0),
    ("downpour", 1),
    ("frozen", 0),
    ("stream", 0),
    ("loader", 0),
    ("advised", 0),
]
RESUMES_0_3 = [
    ("allreduce", 0),
    ("leader", 2),
    ("diloco", 0),
    ("local_sgd", 2),
    ("parameter_server", 1),
    ("background", 1),
    ("groups", 2),
    ("stream", 0),
    ("loader", 0),
]
RESUMES_0_4 = [
    ("allreduce", 0),
    ("groups", 2),
    ("sparse_loco", 0),
    ("sparse_loco", 2),
    ("sparse_loco_overlap", 2),
]
RESUMES_0_5 = [
    ("allreduce", 0),
    ("groups", 2),
    ("diloco", 2),
    ("frozen", 0),
    ("stream", 0),
    ("loader", 0),
]
RESUMES_0_6 = [("allreduce", 0), ("groups", 2), ("frozen", 0), ("stream", 0)]
# (function of script_state.py, workers). Each run was stopped on two workers.
STATE_RESUMES = [
    ("carried", 2),
    ("carried", 1),
    ("registered", 2),
    ("plain_loop", 2),
    ("carried_plain_loop", 2),
    ("lightning", 2),
    ("transformers", 2),
    ("accelerate", 2),
]
# These modes do not depend on timing, so a run without failures has one right result.
WHOLE_RUNS = ["allreduce", "leader", "diloco", "groups", "groups_mean", "fixed_shards", "gated"]
WORKLOADS = ["digits_mlp", "digits_tiny", "fashion_cnn", "fashion_fc", "fashion_fc_64x3"]


def extract(path):
    with tarfile.open(path) as archive:
        archive.extractall(filter="data")


def run_cli(*arguments):
    with contextlib.redirect_stdout(io.StringIO()) as output:
        exit_code = main([*arguments, *["--json"] * ("--json" not in arguments)])
    assert output.getvalue(), f"shoal {arguments} exited with {exit_code}"
    return {"exit_code": exit_code, **json.loads(output.getvalue())}


def run_command(arguments, exit_code=0):
    with tempfile.TemporaryDirectory() as logs, WorkerProcesses(logs, os.environ) as processes:
        launcher = processes.start(forked.main, arguments)
        assert launcher.wait(300) == exit_code, launcher.log


def run_launcher(*arguments, exit_code=0):
    run_command(["run", "--run-dir=run", "--no-report", *map(str, arguments)], exit_code)


def launch(mode, workers, *, interrupt=False, resume=False, program=train.__file__):
    options = [f"--workers={workers}", *["--groups=2"] * mode.startswith("groups")]
    script = [program, mode, *["--interrupt"] * interrupt, *["--resume"] * resume]
    run_launcher(*options, *["--resume"] * resume, *script, exit_code=75 if interrupt else 0)


def resume_training(mode, workers, program=train.__file__):
    if workers:
        launch(mode, workers, resume=True, program=program)
    else:
        train.train(mode, resume=True)
    return read_results()


def launch_framework(kind, *, interrupt=False):
    script = [frameworks.__file__, kind, *["--interrupt"] * interrupt]
    options = ["--workers=2", *["--resume"] * (not interrupt)]
    run_launcher(*options, *script, exit_code=75 if interrupt else 0)


def resume_framework(kind):
    launch_framework(kind)
    return [json.loads(path.read_text()) for path in Path().glob("worker-*.json")]


def train_with_state(kind, *options):
    """Run a function of script_state.py to its end, and return each worker's state."""
    run_launcher(*options, script_state.__file__, kind)
    return [json.loads(path.read_text()) for path in Path().glob("worker-*.json")]


def resume_with_state(kind, workers):
    return train_with_state(kind, f"--workers={workers}", "--resume")


def upload_objects(url):
    """Fill a bucket with the files in ./bucket, and with their labels if those were stored."""
    bucket = Bucket(url)
    labels = json.loads(Path("labels.json").read_text()) if Path("labels.json").exists() else {}
    for path in filter(Path.is_file, Path("bucket").rglob("*")):
        key = path.relative_to("bucket").as_posix()
        bucket.upload(key, path.read_bytes(), labels.get(key))
    return bucket


def resume_from_bucket(url):
    """Upload the objects in ./bucket, and finish their run on a machine that has no other files."""
    bucket = upload_objects(url)
    status = run_cli("status", url)
    run_launcher(
        f"--run-dir={url}", "--resume", "--workers=2", frameworks.__file__, "default_group"
    )
    summary = json.loads(bucket.read("summary.json")[0])
    return {
        "status": {key: status[key] for key in ("exit_code", "state", "checkpoint_step")},
        "summary": {key: summary[key] for key in ("samples_used", "samples_repeated", "steps")},
        "workers": [json.loads(path.read_text()) for path in Path().glob("worker-*.json")],
    }


def study_script(*options):
    goal = ["--goal=loss<0.3", "--out=study", "--processes=1", "--confirm=1"]
    return run_cli("study", "run", "studied.py", *goal, *options)


def resume_script_study():
    curves = summarize_curves(study_script())
    return {"curves": curves, "advice": advise()}


def check_script():
    return run_cli("check", "--json", str(PROGRAMS / "studied.py"))


def train_whole_run(mode):
    """These runs end on a round. Its outer step harmed the saved model, but the stored results have it."""
    launch(mode, 2, program=last_outer_step.__file__)
    return read_results()


def train_by_advice():
    """Train the recipe that ``shoal advise`` wrote into the study."""
    run_launcher("--workers=1", "study/advice.toml")
    run = load_run(Path("run"))
    return {"steps": len(run.steps), "model": read_model("run/model.safetensors")}


def advise():
    options = ["--local-batch=4", "--step-seconds=0.01", "--link=100gbe", "--no-report"]
    advice = run_cli("advise", "study", *options)
    return {key: advice[key] for key in ("exit_code", "workers", "max_workers", "local_batch")}


def read_model(path):
    """Return the values of small tensors and the sums of large ones."""
    return {
        name: value.tolist() if value.numel() < 1000 else value.sum().item()
        for name, value in load_file(path).items()
    }


def read_results():
    results = [json.loads(path.read_text()) for path in Path().glob("worker-*.json")]
    return {
        "workers": sorted(results, key=lambda result: result["trained"]),
        "model": read_model("final.safetensors"),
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


def advise_script(*options, script="studied.py"):
    """Advise on a script here, with a modeled step time that does not depend on the machine."""
    return run_cli("advise", script, "--step-seconds=0.01", "--link=100gbe", *options)


def train_by_stored_schedule():
    """Run the command that the advice printed, on one worker."""
    schedule = "--schedule=advice/studied/schedule.json"
    options = ["--workers=1", "--global-batch=64", "--max-steps=35", "--lr-factor=7.22", schedule]
    run_launcher(*options, "studied.py")
    # The script sets no seed, so its losses differ between runs.
    return {"lr": load_run(Path("run")).steps.lr.tolist()}


def advise_with_growing_batch():
    return advise_script("--max-workers=4", script="advised.py")


def train_as_printed(command):
    """Run a command line that advice printed, and return the batch and the rate of each step."""
    program, *arguments = shlex.split(command)
    assert program == "shoal"
    earlier = set(Path().glob("runs/*"))
    run_command(arguments)
    (directory,) = set(Path().glob("runs/*")) - earlier
    steps = load_run(directory).steps
    return {"global_batch": steps.global_batch.tolist(), "lr": steps.lr.tolist()}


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
