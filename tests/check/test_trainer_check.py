"""``shoal check --adapt transformers`` compares a disturbed run's files with torchrun's."""

from pathlib import Path

import pytest

from tests.check.test_command import check, project  # noqa: F401

pytestmark = [pytest.mark.processes, pytest.mark.release_check, pytest.mark.timeout(900)]

TOOL = Path(__file__).with_name("trainer_tool.py")


@pytest.fixture
def check_tool(project):  # noqa: F811
    """That project's files must be unchanged afterwards, and it must have no others."""
    return lambda *habits: check(project, "--adapt", "transformers", "--steps=12", TOOL, *habits)


def test_a_tool_passes_and_is_ended_before_its_upload(check_tool):
    code, report = check_tool("best", "uploads")
    assert (code, report["verdict"]) == (0, "same"), report
    assert report["scenarios"] == ["torchrun", "kills and a resume"]
    assert (report["steps"], report["epochs"], report["global_batch"]) == (12, 3, 4)
    assert {"best.json", "out/model.safetensors"} <= set(report["compared_files"])
    (note,) = report["warnings"]
    assert "when it tried to start a program" in note["text"]


@pytest.mark.parametrize(("habit", "reference"), [("", "torchrun"), ("options", "undisturbed")])
def test_an_adapter_in_the_script_gets_the_same_check(project, habit, reference):  # noqa: F811
    code, report = check(project, "--steps=12", TOOL, "adapter", habit)
    assert (code, report["verdict"]) == (0, "same"), report
    assert report["scenarios"][-2:] == [reference, "kills and a resume"]


def test_an_option_that_torchrun_lacks_is_compared_with_an_undisturbed_run(project):  # noqa: F811
    code, report = check(project, "--adapt=transformers", "--global-batch=8", "--steps=8", TOOL)
    assert (code, report["verdict"]) == (0, "same"), report
    assert report["scenarios"] == ["undisturbed", "kills and a resume"]


def test_a_value_that_a_restart_loses_is_named(check_tool):
    code, report = check_tool("iterator")
    assert (code, report["scenario"]) == (1, "kills and a resume"), report
    (difference,) = report["differences"]
    assert difference["detail"].startswith("in count.json, steps differs: 12 in the reference")


def test_an_unseeded_script_is_not_blamed_on_the_restart(check_tool):
    code, report = check_tool("unseeded")
    assert (code, report["verdict"], report["differences"]) == (3, "inconclusive", []), report
    assert "transformers.set_seed" in report["warnings"][-1]["text"]


def test_a_script_that_fails_under_torchrun_is_not_disturbed(check_tool):
    code, report = check_tool("fails")
    assert (code, report["verdict"], report["scenarios"]) == (1, "failed", ["torchrun"]), report
    assert report["difference"]["detail"].startswith("ValueError: a bad step")
