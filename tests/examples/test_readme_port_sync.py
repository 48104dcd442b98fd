"""The README's port under each form of Leader SGD, with only its command changed."""

import contextlib
import sys

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from tests.examples.test_readme_port import port_example
from tests.launcher.test_multi_host import hosts  # noqa: F401
from tests.launcher.two_machines import SETTINGS, TwoMachines

pytestmark = [pytest.mark.processes, pytest.mark.release_check]


def measure_accuracy(weights):
    model = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 2))
    model.load_state_dict({key.removeprefix("module."): value for key, value in weights.items()})
    inputs = torch.randn(2000, 4, generator=torch.Generator().manual_seed(1))
    return (model(inputs).argmax(1) == (inputs[:, 0] * inputs[:, 1] > 0)).float().mean()


@pytest.mark.parametrize(
    "form",
    [
        pytest.param(form, marks=[] if form == "multi_leader" else [pytest.mark.release_check])
        for form in SETTINGS
    ],
)
def test_it_survives_a_kill_of_the_leader_and_resumes_with_its_rule(form, hosts, tmp_path):  # noqa: F811
    (tmp_path / "ported.py").write_text(port_example())
    with contextlib.closing(TwoMachines(hosts, tmp_path, sys.executable)) as run:
        run.start(2, ["--sync", f"leader:sync_every=32{SETTINGS[form]}"], ["ported.py"])
        last_round = run.kill_leader(workers=4)
        run.wait_until(lambda: "Saved epoch 2." in run.output, "the third epoch's end")
        run.launchers[0].terminate()
        assert run.wait()[0] == 75, run.output
        rounds = len(run.list_events("round"))
        epochs = torch.load(tmp_path / "out/last.pt")["epoch"] + 3
        run.start(1, ["--resume"], ["ported.py", "--epochs", str(epochs)])
        assert run.wait() == [0, 0], run.output
    assert len(run.list_events("round")) > rounds
    if form == "multi_leader":
        assert len(set(last_round["local_leaders"])) == 2
    assert [line for line in run.output.splitlines() if "warning" in line.lower()] == []
    final = load_file(tmp_path / "run/model.safetensors")
    torch.testing.assert_close(torch.load(tmp_path / "out/last.pt")["model"], final, rtol=0, atol=0)
    assert measure_accuracy(final) > 0.95
