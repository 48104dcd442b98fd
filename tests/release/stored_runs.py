"""The runs that 0.5.0 and later releases stopped midway, and the ways in which they are resumed.

Every resume of a run must give the same result, which is also that of an uninterrupted run, except under
`--sync` or if the resume changes the batch.
"""

import contextlib
import fcntl
import json
import os
import shlex
import shutil
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from shoal.report.run import load_run
from tests.launcher.bucket.server import BUCKET, serve_s3
from tests.release.comparison import assert_matches
from tests.release.scenarios import (
    FIXTURES,
    PROGRAMS,
    extract,
    run_cli,
    run_launcher,
    upload_objects,
)

GROWTH = "--global-batch=32 --batch-growth=0.2,0.6"
RESTART = "--resume-args='--resume {checkpoint}' --resume-from=out/step_*.pt"
URL = f"s3://{BUCKET}/stored"


class Launch(NamedTuple):
    """A command line. ``script`` is a file of programs/ with its arguments.

    ``extra_workers`` may join later. They may come too late to train, so their results are not read.
    A run that ``crashes`` is stored after a resume that has failed, so it has to go back.
    ``first_options`` are left out of a resume, which has to find them in the run.
    A run that ``keeps_paths`` is resumed in the directory, and with the script's path and arguments, that it
    was stored with.
    """

    script: str
    workers: int = 2
    options: str = ""
    extra_workers: int = 0
    history_mb: float = 4
    crashes: bool = False
    first_options: str = ""
    is_in_bucket: bool = False
    interrupted_exit_code: int = 75
    keeps_paths: bool = False

    @property
    def resumes_exactly(self):
        """Under a sync rule, all workers resume from one replica. Other workers change a port's batch."""
        return "--sync" not in self.first_options and "--workers" not in self.first_options

    @property
    def is_trainer(self):
        return self.script.partition(" ")[2].startswith(("lightning", "transformers"))

    @contextlib.contextmanager
    def serving(self):
        """Enclose the launches. A bucket starts with the files in ./bucket."""
        if not self.is_in_bucket:
            yield
            return
        with tempfile.TemporaryDirectory() as directory, serve_s3(Path(directory)):
            upload_objects(URL)
            yield

    def run(self, *, resume=False, interrupt=False, crash=False):
        program, *arguments = self.script.split()
        workers = f"--workers={self.workers}:{self.workers + self.extra_workers}"
        options = [workers, *shlex.split(self.options), *[f"--run-dir={URL}"] * self.is_in_bucket]
        options += ["--resume"] if resume else shlex.split(self.first_options)
        if self.keeps_paths:
            script = [Path("programs", program), *arguments]
            if interrupt:
                Path("interrupt").touch()
        else:
            script = [PROGRAMS / program, *arguments, *["--interrupt"] * interrupt]
        script += ["--crash"] * crash
        with mock.patch.dict(os.environ, SHOAL_HISTORY_MB=str(self.history_mb)):
            exit_code = self.interrupted_exit_code if interrupt else int(crash)
            run_launcher(*options, *script, exit_code=exit_code)

    def finish(self, *, resume=False):
        """Train to the end, and return this launch's first step, the totals and the ranks' results."""
        with self.serving():
            self.run(resume=resume)
        (directory,) = Path().glob("runs/s3-*" if self.is_in_bucket else "run")
        paths = [Path(f"rank-{rank}.json") for rank in range(self.workers)]
        totals = read_totals(directory)
        if self.is_trainer:  # It records no rows for its steps, and counts no samples.
            totals = {"steps": json.loads((directory / "summary.json").read_text())["steps"]}
        return {
            "first_step": int(Path("first_step").read_text()),
            "totals": totals,
            "ranks": [json.loads(path.read_text()) for path in paths],
        }


RUNS_0_5 = {
    "containers": Launch("state_routes.py containers"),
    "variables": Launch("state_routes.py variables"),
    "state_dicts": Launch("state_routes.py state_dicts"),
    "functions": Launch("state_routes.py functions"),
    "optimizer_state": Launch("state_routes.py optimizer_state"),
    "carried": Launch("state_routes.py carried"),
    "sync_rule": Launch("state_routes.py sync_rule"),
    "implicit": Launch("torch_state.py implicit"),
    "validated": Launch("torch_state.py validated"),
    "epoch_end": Launch("torch_state.py epoch_end"),
    "second_model": Launch("torch_state.py second_model"),
    "wrapped": Launch("torch_state.py wrapped"),
    "unwrapped": Launch("torch_state.py unwrapped"),
    "growing": Launch("torch_state.py growing", 2, GROWTH, extra_workers=2),
    "sharded": Launch("torch_state.py sharded", 4, "--replica-size=2"),
    "lightning": Launch("adapter_state.py lightning"),
    "lightning_manual": Launch("adapter_state.py lightning_manual"),
    "transformers": Launch("adapter_state.py transformers"),
    "accelerate": Launch("adapter_state.py accelerate"),
    "sharded_accelerate": Launch(
        "adapter_state.py accelerate_without_hooks", 2, "--replica-size=2"
    ),
    "restart": Launch("unedited.py", 2, RESTART),
    "thinned": Launch("long_run.py", 1, history_mb=0.1),
}
# Each run is resumed with its own command. These are the further resumes, by what they change in it.
CHANGES_0_5 = [
    ("containers", {"workers": 1}),
    ("containers", {"workers": 4}),
    ("variables", {"workers": 1}),
    ("state_dicts", {"workers": 1}),
    ("functions", {"workers": 1}),
    ("carried", {"workers": 1}),
    ("wrapped", {"workers": 1}),
    ("unwrapped", {"workers": 1}),
    ("wrapped", {"script": "torch_state.py unwrapped"}),
    ("unwrapped", {"script": "torch_state.py wrapped"}),
    ("growing", {"options": ""}),
    ("sharded", {"options": "--replica-size=4"}),
    ("sharded", {"workers": 1, "options": "--replica-size=1"}),
    ("sharded_accelerate", {"options": "--replica-size=1"}),
    ("sharded_accelerate", {"options": ""}),
    ("restart", {"workers": 1}),
]
RUNS_0_6 = {
    "all_values": Launch("later_state.py all_values"),
    "scheduler": Launch("later_state.py scheduler"),
    "scaled": Launch("later_state.py scaled", 1, "--scaling=auto"),
    "kept_files": Launch("later_state.py kept_files", 1, crashes=True),
    "placeholders": Launch(
        "unedited.py --workers {workers} --accumulation {accumulation}",
        2,
        f"{RESTART} --global-batch=8 --local-batch=2",
    ),
    "sharded": Launch("torch_state.py sharded", 2, "--replica-size=2"),
    **{name: RUNS_0_5[name] for name in ("carried", "implicit", "lightning", "transformers")},
}
CHANGES_0_6 = [
    ("scaled", {"options": ""}),
    ("placeholders", {"workers": 1, "options": RESTART}),
]
# With its default period, each rule has a round before the stop and one after it.
EPOCHS_BY_RULE_0_7 = {
    **dict.fromkeys(("allreduce", "downpour", "lookahead", "sgp", "powersgd", "independent"), 3),
    "sparse_loco": 5,
    **dict.fromkeys(
        ("leader", "leader_gated", "local_sgd", "slowmo", "bmuf", "easgd", "eamsgd"), 13
    ),
    "diloco": 89,
}
RUNS_0_7 = {
    "frozen_base": Launch("adapted.py transformers", first_options="--adapt=transformers"),
    "bucket": Launch("adapted.py lightning", first_options="--adapt=lightning", is_in_bucket=True),
    "split": Launch("ported.py 3", first_options="--batch-policy=split:8"),
    "provisional": Launch("ported.py 3 --large", interrupted_exit_code=1),
    **{
        f"sync_{rule}": Launch(f"ported.py {epochs}", first_options=f"--sync={rule}")
        for rule, epochs in EPOCHS_BY_RULE_0_7.items()
    },
}
CHANGES_0_7 = [(name, {"workers": 1}) for name in ("frozen_base", "bucket", "split")]


def list_trainer_runs(framework):
    script, adapt = f"trainers.py {framework}", f"--adapt={framework}"
    launches = {
        "frozen_base": Launch(f"{script} --frozen", first_options=adapt),
        "bucket": Launch(script, first_options=adapt, is_in_bucket=True),
        "diloco": Launch(script, first_options=f"{adapt} --sync=diloco"),
        "sharded": Launch(script, options="--replica-size=2", first_options=adapt),
        "world_size": Launch(f"{script} --four-ranks", first_options=f"{adapt} --world-size=4"),
        "adapter": Launch(f"{script} --adapter"),
    }
    return {f"{framework}_{name}": launch for name, launch in launches.items()}


RUNS_0_8 = {
    **list_trainer_runs("transformers"),
    **list_trainer_runs("lightning"),
    "lightning_sampler": Launch(
        "trainers.py lightning --own-sampler", first_options="--adapt=lightning"
    ),
    "pickled": Launch("ported_state.py"),
    "world_size": Launch("ported.py 3", first_options="--batch-policy=split:8 --world-size=4"),
    "unscaled": Launch("ported_state.py", 1, first_options="--workers=2:2"),
    "scaled": Launch("ported_state.py", 1, first_options="--workers=2:2 --scaling=auto"),
    "chosen_sync": Launch("ported.py 6", first_options="--sync=leader"),
}
RUNS_0_8 = {name: launch._replace(keeps_paths=True) for name, launch in RUNS_0_8.items()}
CHANGES_0_8 = [
    (name, {"workers": 1})
    for name in (
        "transformers_frozen_base",
        "transformers_world_size",
        "lightning_frozen_base",
        "lightning_world_size",
        "world_size",
    )
]
RUNS = {"0.5.0": RUNS_0_5, "0.6.0": RUNS_0_6, "0.7.0": RUNS_0_7, "0.8.0": RUNS_0_8}
CHANGES = {"0.5.0": CHANGES_0_5, "0.6.0": CHANGES_0_6, "0.7.0": CHANGES_0_7, "0.8.0": CHANGES_0_8}
HISTORIES = {
    "0.5.0": ["growing", "sharded", "restart", "thinned"],
    "0.6.0": ["scaled", "placeholders"],
    "0.7.0": ["frozen_base", "split", "sync_leader"],
    "0.8.0": ["transformers_frozen_base", "lightning_diloco", "scaled"],
}


@contextlib.contextmanager
def working_directory(release, name):
    """Enter a directory in which a run can be unpacked and resumed.

    Trainers' checkpoints have absolute paths, so a run that keeps its paths always gets the same directory.
    A lock keeps other tests out of it.
    """
    if not RUNS[release][name].keeps_paths:
        with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
            yield
        return
    directory = Path(f"/tmp/shoal-{release}-{name}")
    with open(f"{directory}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if directory.exists():  # A killed test has left it.
            shutil.rmtree(directory)
        shutil.copytree(PROGRAMS, directory / "programs")
        try:
            with contextlib.chdir(directory):
                yield
        finally:
            shutil.rmtree(directory)


def unpack(release, name):
    """Extract a run here, as if it had been written here.

    The journal of a framework's saves knows its files by their absolute paths and exact times, which an
    archive does not keep.
    """
    extract(FIXTURES / release / f"stored_{name}.tar.xz")
    times = {}
    for journal in Path("run").glob(".saves/*/*.jsonl"):
        journal.write_text(journal.read_text().replace('"./', f'"{Path.cwd()}/'))
        for row in map(json.loads, journal.read_text().splitlines()):
            if row["version"] and os.path.exists(row["path"]):
                times[row["path"]] = max(times.get(row["path"], 0), row["version"][1])
    for path, time_ns in times.items():
        os.utime(path, ns=(time_ns, time_ns))


def resume(release, name, **changes):
    return RUNS[release][name]._replace(**changes).finish(resume=True)


def read_totals(directory):
    """Return what the journals of all launches add up to, however they have been thinned."""
    run = load_run(directory)
    journals = directory.glob("logged/*.jsonl")
    logged = [json.loads(line) for path in journals for line in path.read_text().splitlines()]
    saws = [row for row in logged if "saw" in row["values"]]
    return {
        "counts": dict(run.counts),
        "steps": len(run.steps),
        "samples": run.steps.global_batch.sum().item(),
        "evaluations": sum(row.get("merged", 1) for row in run.evaluations),
        "saw": sum(row.get("merged", 1) * row.get("mean", row["values"])["saw"] for row in saws),
    }


def read_history():
    """Return what the status and the report's reader find in a run."""
    status = run_cli("status", "run")
    run = load_run(Path("run"))
    stride = 1 + len(run.steps) // 32
    columns = ("step", "samples", "global_batch", "lr", "loss")
    return {
        "status": {
            key: status[key]
            for key in ("state", "mode", "step", "samples", "total_samples", "checkpoint_step")
        },
        "report_exists": Path(run_cli("report", "run")["report"]).is_file(),
        "totals": read_totals(Path("run")),
        "total_loss": run.steps.loss.sum().item(),
        "steps": {name: getattr(run.steps, name)[::stride].tolist() for name in columns},
        "evaluations": [[row["step"], row["scores"]] for row in run.evaluations[::stride]],
        "has_growing_batch": run.has_growing_batch,
        "attempts": [[row["workers"], row["checkpoint"], row["reason"]] for row in run.attempts],
    }


def assert_same_result(found, expected, *, tolerance=1e-5):
    """Compare the totals, and the ranks that both runs had. The texts in ``values`` must be equal."""
    totals = {key: expected["totals"][key] for key in found["totals"]}
    assert_matches(found["totals"], totals, "totals")
    for rank, (own, other) in enumerate(zip(found["ranks"], expected["ranks"], strict=False)):
        assert own.get("values") == other.get("values"), f"The values of rank {rank} differ."
        assert_matches(own, other, f"rank {rank}", tolerance=tolerance)
