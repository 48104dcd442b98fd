"""Compare what this worker's script has set up with a state that it loads: the seed, the rule and the rates."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from shoal._support.trees import list_tensors
from shoal._support.warning_log import caveats
from shoal.errors import UsageError
from shoal.fleet.optim.scaling import read_settings
from shoal.fleet.state.model import check_unchanged
from shoal.fleet.state.parts import PartList
from shoal.fleet.state.weights import (
    find_copied_parameter,
    unwrap_compiled,
)
from shoal.fleet.step.executor import StepExecutor
from shoal.scaling.unscaled import Unscaled

logger = logging.getLogger(__name__)

RATES = "shoal.rates"


@dataclass(frozen=True, kw_only=True)
class StateSettings:
    """What decides how a worker's state starts and loads.

    Attributes:
        device: The worker's, to which the parts' GPU tensors return. FSDP may keep parameters on the host.
        keeps_lr: Whether a resume keeps the run's base rates instead of taking the optimizer's.
        given_seed: The seed that the run must have. With None, the worker that starts the run decides.
        first_seed: The seed of an earlier start of the run, which may have left no checkpoint.
        compared: The settings in which a joiner must equal its peers.
    """

    device: torch.device
    keeps_lr: bool
    given_seed: int | None
    first_seed: int | None
    compared: dict[str, Any]


class SetupComparison:
    """Refuses a difference that would change the run, and warns about one that the run overrides.

    Attributes:
        explains_rates: Whether it is expected that the script's rates differ from the run's.
    """

    def __init__(self, executor: StepExecutor, parts: PartList, settings: StateSettings) -> None:
        self._executor = executor
        self._parts = parts
        self._settings = settings
        self.explains_rates: Callable[[list[float], list[float]], bool] = lambda own, saved: False

    def check_seed(self, state: Mapping[str, Any]) -> None:
        seed = state["progress"]["seed"]
        if self._settings.given_seed not in (None, seed):
            raise UsageError(
                f"The seed is {self._settings.given_seed} here, but {seed} in the run's state. Pass the "
                "run's seed on all workers, or omit seed= to accept it."
            )

    def check_scaling(self, state: Mapping[str, Any], *, from_peer: bool) -> None:
        scaling, rule = self._executor.scaling, self._executor.rule
        if scaling.is_default:  # A run that has trained without it goes on so.
            rule = Unscaled()
        # A resume may end the default rule, as by holding the batch. A joiner must have its peers'.
        ends_default = not from_peer and rule == Unscaled()
        takes_default = state["rule"]["is_default"] and (scaling.is_default or ends_default)
        if not (scaling.is_imposed or takes_default):
            check_unchanged("scaling rule", rule.name, state["rule"]["name"])
            check_unchanged("scaling configuration", read_settings(rule), state["rule"]["settings"])

    def adopt_base_lrs(
        self,
        state: Mapping[str, Any],
        known_groups: int,
        *,
        from_peer: bool,
        has_resumed_itself: bool,
    ) -> None:
        """Take the run's initial rates. Warn if the user may have chosen others for a resume.

        Args:
            has_resumed_itself: whether the script has loaded a state, and so a later rate, into its optimizer.
        """
        base_lrs, saved = self._executor.base_lrs, state["base_lrs"]
        base_lrs[known_groups : len(saved)] = saved[known_groups:]
        own = base_lrs[: len(saved)]
        if own == saved:
            return
        if not (from_peer or self._settings.keeps_lr):
            step = state["progress"]["step"]
            logger.warning("The base lr changes from %s to %s at step %d.", saved, own, step)
            return
        base_lrs[: len(saved)] = saved
        if self.explains_rates(own, saved):
            return
        outcome = f"The run keeps {saved}."
        rates = state["extra"][RATES]["now"]
        is_written_by_loop = rates["is_user_owned"] and not rates["schedulers"]
        if is_written_by_loop:  # It may never have trained at its initial rate.
            latest = [float(group.get("lr") or 0) for group in rates["groups"]]
            outcome = f"The run continues with {latest}, until the script sets another."
        if from_peer or (is_written_by_loop and has_resumed_itself):
            caveats.info("Ignored the optimizer's lr %s. %s", own, outcome)
        else:
            logger.warning(
                "Ignored the optimizer's lr %s. %s To change it, pass keep_lr=False to shoal.init.",
                own,
                outcome,
            )

    def warn_about_copies(self, initial: Mapping[str, Any], saved_parts: Mapping[str, Any]) -> None:
        """DDP replaces the weights when it wraps the model, so a later copy has rank 0's there."""
        script = self._executor.rates.script
        carried = (each for each in self._parts.list_objects() if isinstance(each, torch.nn.Module))
        ignored = [
            *list_tensors(saved_parts),
            *(p for m in carried for p in m.parameters()),
        ]
        if name := find_copied_parameter(
            unwrap_compiled(self._executor.model),
            initial,
            lambda: script.reach(script.list_values(), 3),
            ignored=ignored,
        ):
            logger.warning(
                "This worker initialized %s differently from rank 0, and the script holds a copy of "
                "it, as in a target network or an EMA. The copy keeps this worker's values. Pass it to "
                "fleet.register() before the loop, or build the model from one seed on all workers.",
                name,
            )
