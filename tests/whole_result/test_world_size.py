"""A run with ``--world-size`` has the files of torchrun on that many ranks, with fewer workers."""

from dataclasses import replace

import pytest

from tests.whole_result.comparison import compare_runs
from tests.whole_result.disturbances import DisturbedRun, list_positions, parse_disturbances
from tests.whole_result.launch import Program
from tests.whole_result.preloaded import INPUTS, SCRIPTS

pytestmark = [pytest.mark.processes, pytest.mark.release_check, pytest.mark.timeout(900)]


def test_a_trainer_that_starts_on_one_worker_and_grows_has_the_weights_of_two_ranks(tmp_path):
    inputs = tmp_path / "inputs"
    inputs.mkdir()
    script = (INPUTS / SCRIPTS["transformers"]).read_text()
    # At another size, dropout draws other numbers.
    (inputs / "train.py").write_text(script.replace("Dropout(0.2)", "Dropout(0.0)"))
    reference, actual = tmp_path / "torchrun", tmp_path / "shoal"
    program = Program(["train.py"], inputs, 2, timeout_seconds=300)
    program.run(program.build_torchrun_command(), reference)

    program = replace(program, workers=1)
    command = program.build_shoal_command("transformers", ["--world-size=2"], is_elastic=True)
    run = DisturbedRun(program, command, actual, list_positions(reference), print)
    run.run(parse_disturbances("grow@7"))

    comparison = compare_runs(reference, actual, parts=())
    weights = [name for name in comparison.compared if name.endswith(".safetensors")]
    assert "out/model.safetensors" in weights
    assert [str(each) for each in comparison.differences if each.source in weights] == []
