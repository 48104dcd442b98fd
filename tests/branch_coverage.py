"""``python tests/branch_coverage.py COMMAND...`` measures the branch coverage of ``src/shoal`` by a command.

It measures every Python process of this environment, also forked ones. A process that SIGKILL ends writes
nothing, so killed workers and a study's trials do not count. The results are in ``build/coverage``.

This file imports nothing from the repository, so it can also measure another checkout: run it in that
directory, with that checkout's Python. A copy of it is a pytest plugin of the command.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

SETTINGS = """\
[run]
branch = true
parallel = true
data_file = {out}/data/coverage
source_dirs = {source}
patch = _exit, execv, fork
disable_warnings = no-data-collected, already-imported
"""


def pytest_configure():
    """A child writes its data after it has sent its result, so it must not be killed at once."""
    from tests.support.processes import Child

    kill = Child.kill

    def kill_unless_ending(self):
        if self._outcome is not None:
            with contextlib.suppress(AssertionError):
                self.wait(30)
        kill(self)

    Child.kill = kill_unless_ending


def main(command):
    out = Path("build/coverage").resolve()
    shutil.rmtree(out, ignore_errors=True)
    (out / "data").mkdir(parents=True)
    (out / "plugin").mkdir()
    shutil.copy(__file__, out / "plugin")
    settings = out / "settings.ini"
    settings.write_text(SETTINGS.format(out=out, source=Path("src/shoal").resolve()))
    paths = filter(None, [str(out / "plugin"), os.environ.get("PYTHONPATH")])
    variables = {
        "COVERAGE_PROCESS_START": str(settings),
        "PYTEST_PLUGINS": Path(__file__).stem,
        "PYTHONPATH": os.pathsep.join(paths),
    }
    code = subprocess.call(command, env=os.environ | variables)

    for arguments in (["combine"], ["json", "-o", out / "coverage.json"]):
        coverage = [sys.executable, "-m", "coverage", *arguments]
        subprocess.run([*coverage, "--quiet", f"--rcfile={settings}"], check=True)
    totals = json.loads((out / "coverage.json").read_text())["totals"]
    for name, covered, total in [
        ("Branches", totals["covered_branches"], totals["num_branches"]),
        ("Lines", totals["covered_lines"], totals["num_statements"]),
    ]:
        print(f"{name}: {covered:,} of {total:,} ({covered / total:.2%})")
    print(f"{out / 'coverage.json'} has each file's branches.")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
