"""Kinds of samplers under ``shoal run --adapt lightning``, against the batches that torchrun has trained."""

import json
import os
import subprocess
import sys
from collections import defaultdict

import pytest

from tests.integrations.order.kinds import RANKS
from tests.integrations.order.record import FIXTURE, ROOT

pytestmark = [pytest.mark.processes, pytest.mark.release_check, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    ("workers", "arguments"),
    [
        (RANKS, "lightning-cuts_in_set_epoch lightning-assigned_weights"),
        (RANKS, "kill=4 lightning-numpy_by_rank"),
        (1, "lightning-cuts_in_set_epoch lightning-numpy_by_rank lightning-injected"),
        (1, "lightning-injected lightning-distributed_made_early"),
        (2, "lightning-distributed lightning-cuts_in_set_epoch_made_early"),
    ],
)
def test_each_step_has_the_batches_of_torchruns(tmp_path, workers, arguments):
    options = f"--no-report --run-dir run --workers {workers}:{workers} --adapt lightning"
    if workers != RANKS:
        options += f" --world-size {RANKS}"
    script = f"-m tests.integrations.order.launched {arguments}"
    paths = os.pathsep.join(map(str, [ROOT / "src", ROOT, ROOT / "tests" / "startup"]))
    done = subprocess.run(
        [sys.executable, "-m", "shoal", "run", *options.split(), *script.split()],
        env=os.environ | {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1"},
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    assert done.stdout.count("was killed by SIGKILL") == arguments.count("kill=")
    recorded = json.loads(FIXTURE.read_text())
    for row in recorded.keys() & arguments.split():
        steps = defaultdict(set)  # A retried step has its batches twice.
        for line in (tmp_path / f"{row}.jsonl").read_text().splitlines():
            _, step, batch = json.loads(line)
            steps[step].add(tuple(batch))
        expected = [step for shares in recorded[row] for step in zip(*shares, strict=True)]
        assert [steps[step] for step in sorted(steps)] == [set(map(tuple, s)) for s in expected]
