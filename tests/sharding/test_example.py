import re

import pytest


@pytest.mark.processes
@pytest.mark.release_check
def test_the_example_learns(run, pytestconfig):
    run.start("--workers 2 --replica-size 2", pytestconfig.rootpath / "examples/fsdp_lm.py").wait()

    first, second = map(float, re.findall(r"validation loss (\S+)", run.output))
    assert second < first < 4
    assert "warning" not in run.output.lower()
