"""Every ``sh`` block of the README and the tutorial runs as printed, in order, in a fresh clone."""

import os

import pytest

from tests.examples.test_guides import find_blocks
from tests.install.environments import ROOT, run

pytestmark = [pytest.mark.install, pytest.mark.processes, pytest.mark.timeout(900)]

# What a user waits for after a line with this text, while a run is in the background.
AWAITED = {
    "train.py &": "[ -s runs/long/metrics/w0.jsonl ]",
    "plain_ddp.py &": "[ -s out/last.pt ]",
    "resize runs/unedited": "grep -qs Saved runs/unedited/logs/w[34].log",
}
# What each page's commands must print.
EXPECTED = {
    "README.md": ["ranks on 1 worker", "ranks on 2 workers", "Finished after 300 steps"],
    "docs/tutorial.md": [
        "shoal: Resumed from step",
        "The advice predicted",
        "Restarting all ranks",
    ],
}


def write_script(page, directory):
    for script in find_blocks(page, "python"):
        (directory / "train.py").write_text(script)


@pytest.mark.parametrize(
    "page", ["README.md", pytest.param("docs/tutorial.md", marks=pytest.mark.release_check)]
)
def test_commands_run_as_printed(page, wheel_venv, tmp_path):
    run("git", "clone", "--quiet", ROOT, ".", cwd=tmp_path)
    write_script(page, tmp_path)
    lines = ["trap 'kill $(jobs -p) 2>/dev/null || true' EXIT"]
    for line in "".join(find_blocks(page, "sh")).splitlines():
        if line.startswith("make "):  # These take minutes, and CI runs them anyway.
            recipe = (ROOT / "Makefile").read_text().partition("\nci:\n")[2].partition("\n\n")[0]
            assert f"\t$(MAKE) timed-{line.split()[1]}" in recipe.splitlines()
        else:
            lines.append(line)
        for text, condition in AWAITED.items():
            if text in line:
                lines.append(f"until {condition}; do kill -0 $!; sleep 0.2; done")
    output = run(
        *("bash", "-exc", "\n".join(lines)),
        cwd=tmp_path,
        PATH=f"{wheel_venv / 'bin'}{os.pathsep}{os.environ['PATH']}",
        REPOSITORY_URL=f"file://localhost{ROOT}",  # An older pip needs a host.
        PIP_NO_COMPILE="0",  # pip reads 0 as "do not compile".
    )
    assert [text for text in EXPECTED[page] if text not in output] == []
