"""How the script's arguments and the launcher's overrides become a fleet's settings."""

from pathlib import Path

import pytest
import torch

from shoal._support.worker_env import WorkerEnvironment
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet.settings import InitArguments, resolve_settings
from shoal.scaling import Linear


def resolve(overrides=None, variables=None, **arguments):
    model = torch.nn.Linear(2, 1)
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1)]
    given = InitArguments(model=model, optimizers=optimizers, **arguments)
    return resolve_settings(
        given, RunOverrides(**overrides or {}), WorkerEnvironment(variables or {})
    )


@pytest.mark.parametrize(
    ("arguments", "overrides", "rule", "is_user_owned", "follows_growth"),
    [
        ({}, {}, "dynamic", False, False),
        ({"scaling": Linear(reference_batch=8)}, {}, "linear", False, False),
        ({"scheduler": "manual"}, {}, "dynamic", True, False),
        ({}, {"lr_factor": 2.0}, "dynamic", True, False),
        ({"batch_policy": "split:64"}, {}, "unscaled", False, False),
        ({}, {"scaling": "auto"}, "dynamic", True, False),
        ({"scaling": Linear(reference_batch=8)}, {"scaling": "unscaled"}, "unscaled", False, False),
        ({"batch_policy": "growing:64"}, {}, "unscaled", True, True),
        ({"batch_policy": "growing:64"}, {"scaling": "unscaled"}, "unscaled", False, False),
    ],
)
def test_a_script_sees_only_the_scaled_rates_that_it_has_asked_for(
    arguments, overrides, rule, is_user_owned, follows_growth
):
    rates = resolve(overrides, **arguments).rates
    assert (rates.rule.name, rates.schedulers) == (rule, [])
    assert (rates.is_user_owned, rates.follows_growth) == (is_user_owned, follows_growth)


def test_an_imposed_rule_refers_to_the_end_of_a_growing_batch():
    assert resolve({"scaling": "auto"}, batch_policy="growing:64").rates.rule.reference_batch == 64


def test_the_launchers_variables_are_defaults_and_its_overrides_win():
    variables = {"SHOAL_RUN_DIR": "run", "SHOAL_RESUME": "1", "SHOAL_CHECKPOINT_SECONDS": "5"}
    default = resolve({"seed": 2}, variables, seed=1)
    assert (default.run_dir, default.resumes, default.checkpoint_seconds) == (Path("run"), True, 5)
    assert default.seed == 2
    own = resolve({}, variables, run_dir="own", resume=False, checkpoint_seconds=9)
    assert (own.run_dir, own.resumes, own.checkpoint_seconds) == (Path("own"), False, 9)


def test_a_trial_writes_nothing_of_the_scripts_real_run():
    settings = resolve({"is_trial": True}, run_dir="own", log_with="tensorboard")
    assert (settings.run_dir, settings.trackers, settings.is_quiet) == (None, [], True)


def test_an_invalid_variable_is_named():
    with pytest.raises(UsageError, match="SHOAL_CHECKPOINT_SECONDS must be a positive number"):
        resolve(variables={"SHOAL_CHECKPOINT_SECONDS": "soon"})
