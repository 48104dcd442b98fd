"""An adapter in the script gives a plain ``shoal run`` the mechanism of ``--adapt``."""

import re
import shutil
from pathlib import Path

import pytest

from shoal.launcher.rundir import read_events
from tests.integrations.conftest import run, server  # noqa: F401
from tests.trainers.job import list_resumed_steps
from tests.whole_result.comparison import compare_exactly

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["transformers.trainer", "lightning.pytorch"]
SCRIPTS = Path(__file__).parents[1] / "trainers"
# The first imports its adapter after it has created a process group, and the second at its top.
EDITS = {
    "transformers": (
        "script.py",
        {
            "    return trainer\n": "    from shoal.integrations.transformers import elastic\n"
            "    return elastic(trainer)\n"
        },
        "on_step_begin",
    ),
    "lightning": (
        "lightning_script.py",
        {
            "import torch\n": "import torch\nfrom shoal.integrations.lightning import ShoalStrategy\n",
            '{"devices": 2, "strategy": "ddp"}': '{"strategy": ShoalStrategy()}',
        },
        "on_train_batch_start",
    ),
}


def edit_script(directory, framework, more=None):
    name, edits, _ = EDITS[framework]
    text = (SCRIPTS / name).read_text()
    for old, new in (edits | (more or {})).items():
        assert old in text
        text = text.replace(old, new, 1)
    shutil.copy(SCRIPTS / "events.py", directory)
    (directory / name).write_text(text)
    return str(directory / name)


@pytest.mark.parametrize("framework", list(EDITS))
@pytest.mark.ci_cases("lightning")
def test_a_kill_and_a_resume_leave_the_files_of_ddp(run, tmp_path, framework):  # noqa: F811
    name, _, hook = EDITS[framework]
    start = "--run-dir", "run", "--workers", "2"
    run("ddp", *start, str(SCRIPTS / name))
    script = edit_script(tmp_path, framework)
    (tmp_path / "job").mkdir()
    (tmp_path / "job/.plan").write_text(f"kill 1 {hook} 2\nstop 0 {hook} 9")

    output = run("job", *start, script, exit_code=75)
    assert list_resumed_steps(output) == [2]
    workers = sum(row["kind"] == "worker_exited" for row in read_events(tmp_path / "job/run"))
    assert list_resumed_steps(run("job", "--resume", *start, script)) == [10]

    resumed = read_events(tmp_path / "job/run")
    assert sum(row["kind"] == "worker_exited" for row in resumed) == workers + 2  # no second start
    ignored = ["run", "run/*", "output.txt", ".*"]
    comparison = compare_exactly(tmp_path / "ddp", tmp_path / "job", ignore=ignored)
    assert "events.csv" in comparison.compared
    assert not comparison.differences, comparison.format_report()


@pytest.mark.parametrize(
    ("options", "edit", "error"),
    [
        (["--resume-args", ""], "", "imports shoal's lightning adapter.* Omit --resume-args"),
        (["--groups", "2"], "", "--groups needs a port"),
        (["--adapt", "transformers"], "", "ShoalStrategy would have no effect"),
        ([], "import shoal; shoal.init_process_group()", "Remove that call"),
    ],
    ids=["restart mode", "groups", "other framework", "port"],
)
@pytest.mark.ci_cases("port")
def test_what_cannot_go_with_it_is_refused(run, tmp_path, options, edit, error):  # noqa: F811
    seed = "    pl.seed_everything(0, verbose=False)\n"
    script = edit_script(tmp_path, "lightning", {seed: f"{seed}    {edit}\n"})
    output = run("job", "--run-dir", "run", "--workers", "2", *options, script, exit_code=2)
    assert re.search(error, output), output
