"""Apply ``shoal run --scaling``, or its default, to a script that has not asked for it.

The rule scales every optimizer that the script has given to shoal: those of ``shoal.init`` in the fleet's
step, and through hooks those that the script steps itself, as in a GAN. The script never sees a scaled rate.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch.optim import SGD, Optimizer

from shoal._support.patches import Patch
from shoal.distributed.control.overrides import parse_scaling
from shoal.errors import UsageError
from shoal.fleet.optim.combined import list_wrapped, unwrap_optimizer
from shoal.fleet.optim.optimizer import has_step_hooks
from shoal.fleet.optim.rates import write_rate
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.parts import Part
from shoal.fleet.step.attempt import CommittedStep
from shoal.scaling import Dynamic, Linear, Rule, SquareRoot, Unscaled, by_name
from shoal.scaling.base import SGD_FAMILY, optimizer_kind

_log = logging.getLogger(__name__)

_STEP_HOOKS = Patch(
    "Hooks around `step` of the fleet's optimizers and of registered ones",
    active="Under `--scaling` or its default, until `fleet.close()`",
    purpose="An update that the script makes itself gets the scaled rate too.",
)


class ImposedScaling:
    """The rule of ``--scaling``.

    Args:
        text: the option's value, or None for the default, which is ``auto``.
        own_rule: the script's. Its reference batch says what the script's rate is tuned for.
        optimizers: those that update the model.

    Raises:
        UsageError: The rule does not suit an optimizer.
    """

    def __init__(
        self, text: str | None, own_rule: Rule[Any], optimizers: Sequence[Optimizer]
    ) -> None:
        self.is_default = text is None
        self._text = text or "auto"
        self._optimizers = optimizers
        name, given_batch = parse_scaling(self._text)
        self._is_automatic = name == "auto"
        self._has_own_reference = given_batch is None and not isinstance(own_rule, Unscaled)
        self.reference_batch = own_rule.reference_batch if self._has_own_reference else given_batch
        if self._is_automatic:
            name = Dynamic.name if all(map(is_sgd, optimizers)) else SquareRoot.name
        self.rule = by_name(name, reference_batch=self.reference_batch or 1)
        if self.is_off:
            self.rule = Unscaled()
        else:
            for optimizer in optimizers:
                self._check(optimizer)

    @property
    def is_off(self) -> bool:
        return isinstance(self.rule, Unscaled)

    def set_default_reference(self, global_batch: int) -> None:
        """Use this reference batch instead of the first step's, unless the user has given one."""
        if self.reference_batch is None and not self.is_off:
            self.reference_batch = global_batch
            self.rule = by_name(self.rule.name, reference_batch=global_batch)

    def _suits(self, optimizer: Optimizer) -> bool:
        return is_sgd(optimizer) or not isinstance(self.rule, Dynamic | Linear)

    def _check(self, optimizer: Optimizer) -> None:
        name = type(optimizer).__name__
        if not (has_rates(optimizer) or self.is_default):
            raise UsageError(
                f"--scaling {self._text} needs a learning rate, and {name} has none. Give it an lr, or "
                "hold the batch with --batch-policy split:N instead."
            )
        if not (self._is_automatic or self._suits(optimizer)):
            raise UsageError(
                f"--scaling {self._text} is meant for SGD without dampening, but the script has {name}. "
                "Use --scaling auto."
            )

    def attach(self, session: WorkerSession) -> None:
        """Connect the rule, which the session's executor has already, to the script's optimizers."""
        scaling = session.executor.scaling
        scaling.is_imposed = not self.is_default
        scaling.is_default = self.is_default
        if self.is_off:
            return
        scaling.takes_first_batch = self.reference_batch is None
        scaling.sees_accumulation = self._has_own_reference
        for optimizer in self._optimizers:
            self._scale_updates(session, optimizer)
        session.worker_state.parts.on_added.append(partial(self._note_part, session))
        session.steps.on_commit.append(partial(self._announce, session))

    def _announce(self, session: WorkerSession, step: CommittedStep) -> None:
        """Show the reference batch, since the workers of the first step may be fewer than expected."""
        if step.start or session.steps.are_local or 0 not in step.plan.membership.ranks:
            return
        rule = session.executor.rule
        if self.is_default and rule.reference_batch == step.plan.global_batch:
            return
        text = (
            f"The rate follows the global batch by the rule {rule.name}, from a reference batch of "
            f"{rule.reference_batch}. The first step's batch is {step.plan.global_batch}."
        )
        session.recorder.event({"kind": "note", "text": text})

    def _note_part(self, session: WorkerSession, part: Part) -> None:
        optimizer = unwrap_optimizer(part.source)
        if isinstance(optimizer, Optimizer) and optimizer not in list_wrapped(self._optimizers):
            self._check(optimizer)
            self._optimizers = [*self._optimizers, optimizer]
            if has_rates(optimizer):
                self._scale_updates(session, optimizer)

    def _scale_updates(self, session: WorkerSession, optimizer: Optimizer) -> None:
        executor = session.executor

        def find_multiplier() -> float:
            if session.steps.plan is None or executor.managed_optimizer.is_stepping(optimizer):
                return 1.0
            multiplier = executor.find_multiplier()
            # Under `auto`, Adam may be registered after the rule was chosen for SGD.
            return multiplier if self._suits(optimizer) else math.sqrt(multiplier)

        # A wrapper such as Lookahead may have no hooks. It shares the groups of the optimizer inside it.
        layer = next(filter(has_step_hooks, list_wrapped([optimizer])), None)
        if layer is not None:
            hooks = _ScaledStep(find_multiplier)
            session.steps.on_ranks_used.append(partial(hooks.recover, layer))
            for handle in (
                layer.register_step_pre_hook(hooks.before),
                layer.register_step_post_hook(hooks.after),
            ):
                executor.managed_optimizer.undo_at_close(_STEP_HOOKS.track(handle.remove))


class _ScaledStep:
    """Scales the rates for one ``step()``. Its hooks run twice if a subclass calls ``super().step()``."""

    def __init__(self, find_multiplier: Callable[[], float]) -> None:
        self._find_multiplier = find_multiplier
        self._depth = 0
        self._rates: list[float] = []
        self._scaled_rates: list[float] = []

    def before(self, optimizer: Optimizer, *_: object) -> None:
        self._depth += 1
        if self._depth == 1 and (multiplier := self._find_multiplier()) != 1:
            self._rates = [float(group["lr"]) for group in optimizer.param_groups]
            for group, rate in zip(optimizer.param_groups, self._rates, strict=True):
                write_rate(group, rate * multiplier)
            self._scaled_rates = [float(group["lr"]) for group in optimizer.param_groups]

    def after(self, optimizer: Optimizer, *_: object) -> None:
        self._depth = max(0, self._depth - 1)
        if not self._depth:
            for group, rate in zip(optimizer.param_groups, self._rates, strict=False):
                write_rate(group, rate)
            self._rates = []

    def recover(self, optimizer: Optimizer) -> None:
        """torch skips :meth:`after` if ``step()`` raises. Restore the rates that nothing has set since."""
        groups = zip(optimizer.param_groups, self._rates, self._scaled_rates, strict=False)
        for group, rate, scaled in groups:
            if float(group["lr"]) == scaled:
                write_rate(group, rate)
            else:
                _log.warning(
                    "The script changed a learning rate after optimizer.step() had raised, while "
                    "the scaling rule's factor was in it. A rate that is computed from the last one now "
                    "has that factor twice. Step the scheduler only after an update that succeeded."
                )
        self._depth = 0
        self._rates = []


def has_rates(optimizer: Optimizer) -> bool:
    return all(group.get("lr") is not None for group in optimizer.param_groups)


def is_sgd(optimizer: Optimizer) -> bool:
    """Whether an optimizer is SGD without dampening, for which the rate scales linearly."""
    if isinstance(optimizer, SGD):
        group = optimizer.param_groups[0]
        return not (group["momentum"] and group["dampening"])
    return optimizer_kind(optimizer) in SGD_FAMILY
