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
    "arguments",
    ["lightning-cuts_in_set_epoch lightning-assigned_weights", "kill=4 lightning-numpy_by_rank"],
)
def test_each_step_has_the_batches_of_torchruns(tmp_path, arguments):
    options = f"--no-report --run-dir run --workers {RANKS}:{RANKS} --adapt lightning"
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
    assert done.stdout.count("ended with signal 9") == arguments.count("kill=")
    recorded = json.loads(FIXTURE.read_text())
    for row in recorded.keys() & arguments.split():
        steps = defaultdict(set)  # A retried step has its batches twice.
        for line in (tmp_path / f"{row}.jsonl").read_text().splitlines():
            _, step, batch = json.loads(line)
            steps[step].add(tuple(batch))
        expected = [step for shares in recorded[row] for step in zip(*shares, strict=True)]
        assert [steps[step] for step in sorted(steps)] == [set(map(tuple, s)) for s in expected]
