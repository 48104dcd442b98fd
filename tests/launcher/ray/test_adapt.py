"""``--adapt`` on Ray, against the same tool's run without Ray."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.launcher.ray.test_ray import SECONDS, Site
from tests.whole_result.comparison import compare_runs

pytestmark = [pytest.mark.processes, pytest.mark.release_check, pytest.mark.timeout(900)]
TESTS = Path(__file__).parents[2]
TOOLS = {"lightning": "lightning_tool.py", "transformers": "trainer_tool.py"}


@pytest.mark.parametrize("is_shipped", [False, True])
@pytest.mark.parametrize("framework", TOOLS)
def test_a_tool_on_two_nodes_leaves_its_files_after_a_kill(tmp_path, framework, is_shipped):
    tool = TESTS / "check" / TOOLS[framework]
    options = ["--adapt", framework, "--workers=2:2"]
    local = tmp_path / "local"
    local.mkdir()
    command = [sys.executable, "-m", "shoal", "run", "--no-report", *options, tool]
    subprocess.run(command, cwd=local, check=True)

    with Site(tmp_path) as site:
        if not is_shipped:
            site.out = site.code / "runs" / "out"
        shutil.copy(tool, site.code / "train.py")
        (site.code / "kill.toml").write_text('[[event]]\nat_step = 2\nkill = 1\nname = "w0"\n')
        site.cluster.add_node()
        site.cluster.add_node(node_ip_address="127.0.0.2")
        assert site.run(*options, "--script=kill.toml", "train.py").wait(2 * SECONDS) == 0
        assert {row["host"] for row in site.events("worker_placed")} == {"127.0.0.1", "127.0.0.2"}
        assert len(site.events("worker_placed")) == 4  # All ranks restart.

    # The kill comes at any moment, also between a step's commit and its row in the log.
    results = site.out / "external-files" if is_shipped else site.code
    comparison = compare_runs(local / "out", results / "out", ignore=["logs"])
    assert [str(each) for each in comparison.differences] == []
    assert any(name.endswith(("final.pt", ".safetensors")) for name in comparison.compared)
