"""The option that a Lightning run advises for a fixed size must fit the way it was started."""

import pytest

from shoal._support.worker_env import ADVERTISE_VARIABLE, COMMAND_VARIABLE
from shoal.frameworks.command import RunCommand
from shoal.integrations.lightning.refusals import format_fixed_size


@pytest.mark.parametrize(
    ("option", "host", "advice"),
    [
        ("--resume", "127.0.0.1", "--workers 2:2"),
        ("--ray=auto", "10.0.0.7", "--workers 2:2"),
        ("--nnodes=1:2", "127.0.0.1", "--nnodes 2"),
        ("--auto-resume", "10.0.0.7", "--nnodes 2"),
    ],
)
def test_nnodes_is_advised_only_where_machines_can_join(monkeypatch, option, host, advice):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    monkeypatch.setenv(ADVERTISE_VARIABLE, host)
    monkeypatch.setenv(COMMAND_VARIABLE, RunCommand(options=[[option]]).to_json())
    assert format_fixed_size(2) == advice
