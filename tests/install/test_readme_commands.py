"""Every command of the README and the tutorial runs as printed, in order, in a fresh clone."""

import os

import pytest

from tests.examples.test_guides import find_blocks
from tests.install.environments import ROOT, run

pytestmark = [pytest.mark.install, pytest.mark.processes, pytest.mark.timeout(900)]

# What a user does after starting a run in the background.
AWAIT_TRAINING = """
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
until [ -s "$(echo runs/*/control.json | xargs dirname)/metrics/w0.jsonl" ]; do kill -0 $!; sleep 0.2; done
"""


@pytest.mark.parametrize(
    ("page", "expected"),
    [("README.md", "The advice predicted"), ("docs/tutorial.md", "shoal: Resumed from step")],
)
def test_commands_run_as_printed(page, expected, wheel_venv, tmp_path):
    run("git", "clone", "--quiet", ROOT, ".", cwd=tmp_path)
    (script,) = find_blocks(page, "python")
    (tmp_path / "train.py").write_text(script)
    lines = []
    for line in "".join(find_blocks(page, "sh")).splitlines():
        if line.startswith("make "):  # These take minutes, and CI runs them anyway.
            assert line.partition("#")[0].strip() in (ROOT / ".ci/run").read_text().splitlines()
        else:
            lines += [line, AWAIT_TRAINING] if line.endswith("&") else [line]
    output = run(
        *("bash", "-exc", "\n".join(lines)),
        cwd=tmp_path,
        PATH=f"{wheel_venv / 'bin'}{os.pathsep}{os.environ['PATH']}",
        REPOSITORY_URL=f"file://localhost{ROOT}",  # An older pip needs a host.
        PIP_NO_COMPILE="0",  # pip reads 0 as "do not compile".
    )
    assert expected in output
