"""Under ``--adapt lightning``, a kill or a stop changes no result of two fits, or of an endless stream."""

import json
from pathlib import Path

import pytest
import torch

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["lightning.pytorch"]
SCRIPTS = Path(__file__).with_name("hook_scripts")


@pytest.mark.release_check
@pytest.mark.parametrize("plan", ["kill_primary first 2", "kill_primary second 2", "stop second 2"])
def test_a_later_worker_has_the_history_of_an_earlier_fit(run, tmp_path, plan):
    script = str(SCRIPTS / "two_fits.py")
    arguments = "--adapt", "lightning", "--run-dir", "run", "--workers", "2", script
    run("reference", *arguments)
    (tmp_path / "job").mkdir()
    (tmp_path / "job/plan").write_text(plan)
    if plan.startswith("stop"):
        run("job", *arguments, exit_code=75)
        run("job", "--resume", *arguments)
    else:
        assert "ended with signal 9" in run("job", *arguments)
    expected, actual = (
        json.loads((tmp_path / n / "results.json").read_text()) for n in ("reference", "job")
    )
    counts = [
        (len(trajectory), ends, validations[0]) for trajectory, ends, _, validations in expected
    ]
    assert counts == [(5, 2, 0)] * 2
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-6)
    for fit in ("first", "second"):
        names = [path.name.partition("-")[0] for path in (tmp_path / "job" / fit).iterdir()]
        assert names == names[:1] * 5


@pytest.mark.release_check
@pytest.mark.parametrize("event", ["kill_primary", "stop"])
def test_a_later_worker_continues_an_endless_stream(run, tmp_path, event):
    script = str(SCRIPTS / "endless_stream.py")
    arguments = "--adapt", "lightning", "--run-dir", "run", "--workers", "2:2", script
    run("reference", *arguments)
    (tmp_path / "job").mkdir()
    (tmp_path / "job/plan").write_text(f"{event} training_step 6")
    if event == "stop":
        run("job", *arguments, exit_code=75)
        run("job", "--resume", *arguments)
    else:
        assert "ended with signal 9" in run("job", *arguments)
    torch.testing.assert_close(
        *(torch.load(tmp_path / n / "model.pt") for n in ("job", "reference"))
    )
