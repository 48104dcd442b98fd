"""The commands of the README, the tutorial and the demo work on machines with one and with two GPUs."""

import shutil
import sys

import pytest

from tests.cuda.commands import ON_CUDA, run
from tests.examples.test_guides import ROOT, find_blocks
from tests.examples.test_readme_port import port_example
from tests.install.test_readme_commands import AWAITED, EXPECTED, write_script

pytestmark = ON_CUDA
ON_MACHINES = pytest.mark.parametrize("gpus", [1, 2], ids=["one_gpu", "two_gpus"])


@ON_MACHINES
@pytest.mark.parametrize("page", EXPECTED, ids=["readme", "tutorial"])
def test_a_pages_commands_run_as_printed(page, gpus, tmp_path):
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    write_script(page, tmp_path)
    if gpus == 2:  # The README's trainer asks for the CPU only so that it runs on any machine.
        trainer = tmp_path / "examples" / "plain_trainer.py"
        assert "use_cpu=True" in trainer.read_text()
        trainer.write_text(trainer.read_text().replace("use_cpu=True", "use_cpu=False"))
    lines = ["set -x", "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT"]
    for line in "".join(find_blocks(page, "sh")).splitlines():
        if not line.startswith(("make ", "pip ")):
            lines.append(line)
        for text, condition in AWAITED.items():
            if text in line:
                lines.append(f"(set +x; until {condition}; do kill -0 $!; sleep 0.2; done)")
    output = run("\n".join(lines), tmp_path, gpus)
    assert [text for text in EXPECTED[page] if text not in output] == []


def run_tests(name, gpus, directory):
    """Run tests that otherwise run on a machine without a GPU."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        name,
        "--timeout=800",
        f"--basetemp={directory}/tests",
    ]
    output = run(command, ROOT, gpus)
    assert " passed" in output and " skipped" not in output


@ON_MACHINES
def test_the_readmes_port(gpus, tmp_path):
    run_tests("tests/examples/test_readme_port.py", gpus, tmp_path)


@ON_MACHINES
def test_the_demo(gpus, tmp_path):
    name = "tests/examples/test_demo.py::test_demo_measures_advises_and_survives_a_kill"
    run_tests(name, gpus, tmp_path)


def test_the_readmes_port_still_runs_under_torchrun_with_more_workers_than_gpus(tmp_path):
    """It is a Gloo script on the CPU, so NCCL must not connect."""
    (tmp_path / "ported.py").write_text(port_example())
    options = "--nproc-per-node=2 --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0"
    assert "Saved epoch 0." in run(f"torchrun {options} ported.py --epochs 1", tmp_path, gpus=1)
