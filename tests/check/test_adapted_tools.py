"""``shoal check --adapt`` passes unedited tools, and names what they lose if a guarantee is undone."""

from pathlib import Path

import pytest

from tests.check.test_command import check

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

HERE = Path(__file__).parent
TOOLS = {"lightning": HERE / "lightning_tool.py", "transformers": HERE / "trainer_tool.py"}


@pytest.mark.parametrize(
    ("framework", "habits", "file"),
    [
        ("transformers", "best", "best.json"),
        ("lightning", "history run_id refuses", "best.txt"),
        ("lightning", "dated", "final.pt"),
    ],
    ids=["best", "names", "dated"],
)
@pytest.mark.release_check
def test_a_tool_passes_and_leaves_no_file(tmp_path, framework, habits, file):
    code, report = check(tmp_path, "--adapt", framework, TOOLS[framework], *habits.split())
    assert (code, report["differences"]) == (0, []), report
    assert [each for each in report["warnings"] if each["kind"] != "stored_size"] == []
    assert file in [Path(path).name for path in report["compared_files"]]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.release_check
@pytest.mark.parametrize(
    ("framework", "habits", "faults"),
    [
        (
            "transformers",
            "best",
            {
                "forget_attributes": "in best.json, step differs: 4 in the reference",
                "repeat_end_hooks": "] is doubled: {'epoch'",
            },
        ),
        (
            "lightning",
            "history run_id",
            {
                "forget_attributes": "in out/history.json, item 0 is missing",
                "keep_own_names": "in out/best.txt, line 1 differs",
            },
        ),
        ("lightning", "refuses", {"show_existing_output": "directory already has a model"}),
        ("lightning", "dated", {"keep_own_directory": "/final.pt is missing. The run has out/"}),
    ],
    ids=["trainer", "lightning", "refuses", "dated"],
)
def test_each_undone_guarantee_is_named(tmp_path, framework, habits, faults):
    program = HERE / "undone.py", ",".join(faults), TOOLS[framework], *habits.split()
    code, report = check(tmp_path, "--adapt", framework, *program)
    details = "\n".join(each["detail"] for each in report["differences"])
    assert (code, [fix for fix, words in faults.items() if words not in details]) == (1, []), (
        details
    )
