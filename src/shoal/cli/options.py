"""Options that several commands have."""

import sys
from dataclasses import replace
from importlib.util import find_spec
from typing import Annotated

import typer

from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError

TRAINERS = "Trainers"
BATCH_SETTINGS = "The batch and its synchronization"
"""A section of ``--help``."""

JsonFlag = Annotated[
    bool, typer.Option("--json", help="Print one JSON document; logs go to stderr.")
]
ModuleFlag = Annotated[
    bool, typer.Option("--module", "-m", help="The script is a module's name, as with python -m.")
]
ScalingOption = Annotated[
    str | None,
    typer.Option(
        "--scaling",
        metavar="RULE[:BATCH]",
        help=(
            "Let the learning rate follow the global batch: auto, dynamic, square_root, linear or "
            "unscaled. The default, auto, is dynamic for SGD and square_root for other optimizers. The "
            "script's rate is for a global batch of BATCH, by default that of the planned size. BATCH "
            "leaves out a plain loop's own accumulation."
        ),
        rich_help_panel=BATCH_SETTINGS,
    ),
]
BatchPolicyOption = Annotated[
    str | None,
    typer.Option(
        "--batch-policy",
        metavar="POLICY",
        help=(
            "Use this policy instead of the script's: split:N, proportional, capped:N, constant:N or "
            "growing:N. Under split:N the global batch stays N, and the present workers split it evenly."
        ),
        rich_help_panel=BATCH_SETTINGS,
    ),
]
AdaptOption = Annotated[
    str | None,
    typer.Option(
        "--adapt",
        metavar="transformers|lightning",
        help="Apply shoal's adapter to the script's Trainer, so that the script needs no edit.",
        rich_help_panel=TRAINERS,
    ),
]


def check_framework(adapt: str | None) -> None:
    """Raise ``UsageError`` unless ``--adapt`` is omitted, or names a framework that is installed."""
    if RunOverrides(adapt=adapt).adapt is None:
        return
    packages = ("lightning", "pytorch_lightning") if adapt == "lightning" else ("transformers",)
    if not any(map(find_spec, packages)):
        raise UsageError(
            f"--adapt {adapt} needs {adapt}, which {sys.executable} does not have. Install shoal in "
            f"the script's environment, or run: pip install 'shoal[{adapt}]'"
        )


def check_ray_options(address: str | None, resources: list[str] | None) -> None:
    if resources and address is None:
        raise UsageError("--ray-resource requires --ray ADDRESS.")


def add_batch_policy(overrides: RunOverrides, text: str | None) -> RunOverrides:
    """Return the overrides with the policy of ``--batch-policy``, if that is given."""
    if text is None:
        return overrides
    from shoal.fleet.step.batch_policy import Constant, Growing, batch_policy

    if overrides.global_batch is not None:
        raise UsageError(
            f"--batch-policy {text} and --global-batch {overrides.global_batch} both set the global "
            "batch. Omit one of them."
        )
    if text == "advised":
        raise UsageError("--batch-policy advised needs a study. Pass --advice STUDY instead.")
    policy = batch_policy(text)
    if isinstance(policy, Growing):
        return replace(overrides, global_batch=policy.samples, batch_growth=policy.doubles_at)
    if isinstance(policy, Constant):
        return replace(overrides, global_batch=policy.samples, batch_growth=())
    return replace(overrides, batch_policy=text)
