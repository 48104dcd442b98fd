"""``shoal check --adapt lightning`` passes unedited tools, and names what an undone guarantee loses."""

from pathlib import Path

import pytest

from tests.check.test_command import check

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

HERE = Path(__file__).parent
TOOL = HERE / "lightning_tool.py"


@pytest.mark.parametrize(
    ("habits", "file"),
    [
        ("history refuses", "best.txt"),
        ("dated", "final.pt"),
    ],
    ids=["history", "dated"],
)
@pytest.mark.release_check
def test_a_tool_passes_and_leaves_no_file(tmp_path, habits, file):
    code, report = check(tmp_path, "--adapt", "lightning", TOOL, *habits.split())
    assert (code, report["differences"]) == (0, []), report
    assert [each for each in report["warnings"] if each["kind"] != "stored_size"] == []
    assert file in [Path(path).name for path in report["compared_files"]]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.release_check
@pytest.mark.parametrize(
    ("habits", "faults"),
    [
        ("history", {"forget_attributes": "out/history.json"}),
        ("refuses", {"show_existing_output": "directory already has a model"}),
        ("dated", {"keep_own_directory": "/final.pt is missing. The run has out/"}),
    ],
    ids=["history", "refuses", "dated"],
)
def test_each_undone_guarantee_is_named(tmp_path, habits, faults):
    program = HERE / "undone.py", ",".join(faults), TOOL, *habits.split()
    code, report = check(tmp_path, "--adapt", "lightning", *program)
    details = "\n".join(each["detail"] for each in report["differences"])
    assert (code, [fix for fix, words in faults.items() if words not in details]) == (1, []), (
        details
    )
