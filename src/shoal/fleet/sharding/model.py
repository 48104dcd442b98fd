"""A model that ``fully_shard`` has split over the workers of a replica, during an exchange.

FSDP's collectives never raise in the script's code. After a failure they return finite stand-ins, the pass
runs to its end, and the exchange is repeated. The files that the script writes meanwhile are taken back
(:mod:`shoal._support.stand_ins`). FSDP reduces gradients within the replica, and the
:mod:`.reducer` sums each shard over its holders.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Set
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import torch
from torch import Tensor, nn

from shoal._support.dtensors import is_sharded, local_part
from shoal._support.patches import Patch, Undo
from shoal._support.stand_ins import note_stand_ins
from shoal._support.torch_internals import (
    list_composable_modules,
    list_fsdp_groups,
    list_unsharded_parameters,
)
from shoal.distributed.base import Work
from shoal.errors import ExchangeFailed, PlannedRestart, UsageError
from shoal.fleet.sharding.usage import ShardedUsage

if TYPE_CHECKING:
    from shoal.distributed.base import Sharding

_log = logging.getLogger(__name__)

DIVIDE_FACTOR = Patch(
    "A factor that the script gave FSDP's `set_gradient_divide_factor`",
    active="under `--replica-size`, during each backward pass",
    purpose="It is meant for the sum over all workers, but shoal averages the replicas.",
)
GRADIENT_SYNC = Patch(
    "`set_requires_gradient_sync`, `set_requires_all_reduce` and `set_is_last_backward` of each FSDP module",
    active="under `--replica-size`, from `shoal.init` to `fleet.close()`",
    purpose="Every pass is reduced within the replica, because gradients that FSDP keeps to itself "
    "would be lost with their worker.",
)


def list_fsdp_modules(model: nn.Module | None = None) -> list[Any]:
    """Return those of a model, or of the whole process."""
    from torch.distributed.fsdp import FSDPModule

    modules = list_composable_modules() if model is None else model.modules()
    return [module for module in modules if isinstance(module, FSDPModule)]


def reshard_models() -> None:
    """Drop the gathered weights of every model, also of a teacher.

    A root keeps them after an evaluation. They may be stand-ins, a joiner would gather them alone, and
    changes to them are lost.
    """
    for module in list_fsdp_modules():
        module.reshard()


def _has_gradients(module: nn.Module) -> bool:
    return any(parameter.grad is not None for parameter in module.parameters())


class ShardedModel:
    """Runs FSDP's collectives in the open exchange.

    Args:
        on_wait: Called with True before this worker waits for its replica, and with False afterwards.

    Attributes:
        is_evaluating: Whether the script uses the model inside an exchange that is not a step.
        requires_gradient_sync: What the script has last told FSDP.
        is_updating: Whether ``optimizer.step()`` runs, which cannot be undone.
        needs_every_pass: No backward pass can be skipped, since the replica waits for its collectives.
    """

    needs_every_pass = True

    def __init__(
        self, model: nn.Module, collectives: Sharding, on_wait: Callable[[bool], None]
    ) -> None:
        self.collectives = collectives
        self.shard = collectives.shard
        self.replica_size = collectives.replica_size
        self._on_wait = on_wait
        self._modules = list_fsdp_modules(model)
        self._ignored = {name: p for name, p in model.named_parameters() if not is_sharded(p)}
        trained_earlier = filter(_has_gradients, list_fsdp_modules())
        self._may_have_gradients = WeakSet([*self._modules, *trained_earlier])
        self._groups = list(
            dict.fromkeys(group for module in self._modules for group in list_fsdp_groups(module))
        )
        self.is_evaluating = False
        self._is_muted = False
        self.is_updating = False
        self.requires_gradient_sync = True
        self._is_alone = False
        self._gather_streams: set[torch.cuda.Stream] = set()
        self._first_factors: tuple[int, list[float]] | None = None
        self.usage = ShardedUsage()
        self._undo: list[Undo] = self.usage.watch(self._groups)
        for module in self._modules:
            module.set_requires_gradient_sync(True, recurse=False)
            for name in "set_requires_gradient_sync", "set_requires_all_reduce":
                self._undo.append(GRADIENT_SYNC.set(module, name, self._note_sync))
            # Only after a last pass does FSDP wait for the stream on which the buckets are filled.
            module.set_is_last_backward(True)
            self._undo.append(
                GRADIENT_SYNC.set(module, "set_is_last_backward", lambda is_last_backward: None)
            )

    def _note_sync(self, *args: bool, recurse: bool = True, **kwargs: bool) -> None:
        self.requires_gradient_sync = all([*args, *kwargs.values()])

    def close(self) -> None:
        while self._undo:
            self._undo.pop()()

    def list_gathered(self) -> list[nn.Parameter]:
        """Return the gathered copies of the parameters, at which the autograd graph ends."""
        return [each for module in self._modules for each in list_unsharded_parameters(module)]

    def begin_step(self) -> None:
        self.usage.begin_step()

    def fill_unused(self, is_wanted: bool) -> None:
        """Say whether FSDP reduces zeros for a parameter that this worker has not used in the step."""
        self.usage.fills_unused = is_wanted

    @property
    def fills_unused(self) -> bool:
        return self.usage.fills_unused

    @property
    def used_parameters(self) -> Set[Tensor]:
        """Those for which this worker has had a gradient of its own, and not only such zeros."""
        return self.usage.used

    def vote(self, *, can_commit: bool) -> None:
        """Vote on a step. For one that commits, also check that the replica has run the same passes."""
        self.collectives.vote(self.usage.checksum if can_commit else 0)

    def reshard(self) -> None:
        reshard_models()

    def end_backward(self, *, abort: bool) -> None:
        """Keep the replica from waiting for this worker's remaining passes."""
        self._check_other_models()
        if not self.collectives.is_opened:
            with suppress(ExchangeFailed):  # The step's sums fail too.
                self.collectives.open(is_step=True, cancel=abort)
        elif abort and not self.collectives.is_cancelled:
            self.collectives.fail("this worker aborts a step that its replica has begun")

    def skip_step(self) -> None:
        """Tell the replica that this worker runs no pass in the step, unless it has begun one."""
        with suppress(ExchangeFailed):
            self.collectives.open(is_step=True, cancel=True)

    @contextmanager
    def backward_pass(self, workers: int, *, is_muted: bool) -> Iterator[None]:
        """Enclose one. If it ``is_muted``, as for a filler, this worker adds zeros to the gradients."""
        self._check_factors(workers)
        replicas = workers // self.replica_size
        factors: dict[Any, Any] = {
            group: factor / replicas
            for group in self._groups
            if (factor := group.gradient_divide_factor) is not None
        }
        if self.replica_size == 1:
            # FSDP then calls no reduction that could be muted, and in some settings divides twice.
            scales = {group: 1 / factor for group, factor in factors.items()}
            self.usage.scales = dict.fromkeys(self._groups, 0.0) if is_muted else scales
            factors = dict.fromkeys(factors)
        restore = [
            DIVIDE_FACTOR.set(group, "gradient_divide_factor", factor)
            for group, factor in factors.items()
        ]
        self._is_muted = is_muted
        try:
            yield
        finally:
            self._is_muted = False
            self.usage.scales = {}
            for undo in restore:
                undo()
            self._wait_for_gathers()

    def _wait_for_gathers(self) -> None:
        """Order the current stream after all gathers. The host does not wait.

        FSDP prefetches a layer that the backward pass may not reach, such as a frozen first one, and then
        frees the output. Its own wait for that gather does nothing, because it gives a ``torch.cuda.Event``
        to a ``torch.Stream``. The next gather would reuse the memory while this one still writes it.
        """
        while self._gather_streams:
            stream = self._gather_streams.pop()
            torch.cuda.current_stream(stream.device).wait_stream(stream)

    def _check_factors(self, workers: int) -> None:
        every = (group.gradient_divide_factor for group in self._groups)
        factors = [factor for factor in every if factor not in (None, 1)]
        if not factors:
            return
        self._first_factors = self._first_factors or (workers, factors)
        first_workers, first_factors = self._first_factors
        if workers != first_workers and factors == first_factors:
            _log.warning(
                "The run went from %d to %d workers, but their summed gradients are still divided by "
                "%g. Call set_gradient_divide_factor in every step, or fix the size with --workers "
                "N:N.",
                first_workers,
                workers,
                factors[0],
            )

    def _check_other_models(self) -> None:
        """Raise ``UsageError`` if the script trains something whose gradients nothing averages."""
        for name, parameter in self._ignored.items():
            if parameter.requires_grad:
                raise UsageError(
                    f"The parameter {name} was unfrozen, but fully_shard does not cover it. List only "
                    "parameters that stay frozen in ignored_params."
                )
        for module in list_fsdp_modules():
            if module not in self._may_have_gradients and _has_gradients(module):
                raise UsageError(
                    f"The sharded {type(module).__name__} has gradients, but is not part of the model that "
                    "shoal.init got, so its replicas would differ. Pass both in one nn.ModuleList, or "
                    "freeze it."
                )

    def average_gradients(self, parameters: Iterable[Tensor], workers: int) -> None:
        """Average ``p.grad`` over the replicas, for a loop that does not use the reducer."""
        gradients = []
        for parameter in parameters:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            gradients.append(local_part(parameter.grad).div_(workers // self.replica_size))
        works = [self.collectives.sum_among_holders(each) for each in gradients if each.numel()]
        self._on_wait(True)
        for work in works:
            with suppress(ExchangeFailed):  # The step is retried.
                work.wait()
        self._on_wait(False)

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Enclose a collective that no other worker takes part in. Gathered weights are NaN."""
        self._is_alone = True
        note_stand_ins()
        try:
            yield
        finally:
            self._is_alone = False

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Enclose the use of the model in an exchange that is not a step."""
        self.is_evaluating = True
        try:
            yield
        finally:
            self.is_evaluating = False

    @contextmanager
    def updating(self) -> Iterator[None]:
        self.is_updating = True
        try:
            yield
        finally:
            self.is_updating = False

    def all_gather(self, output: Tensor, tensor: Tensor) -> None:
        """Gather contiguous tensors. After a failure, this worker's stands in for the others."""
        if output.is_cuda:
            self._gather_streams.add(torch.cuda.current_stream(output.device))
        if self._is_alone and output.is_floating_point():
            output.fill_(torch.nan)
        elif not self._run(lambda: self.collectives.all_gather(output, tensor)):
            output.view(self.replica_size, -1).copy_(tensor.flatten().clone())
        elif self.is_updating:  # The step's vote is over.
            self.confirm(output)

    def reduce_scatter(self, output: Tensor, tensor: Tensor) -> None:
        """Sum this worker's part of contiguous tensors. After a failure, the result is zero."""
        term = torch.zeros_like(tensor) if self._is_muted else tensor
        if not self._run(lambda: self.collectives.reduce_scatter(output, term)):
            output.zero_()
        elif self.is_updating:
            self.confirm(output)

    def confirm(self, output: Tensor) -> None:
        """Notice now, and not in the next vote, if a GPU's collective has left garbage in ``output``."""
        if output.is_cuda:
            self._run(self.collectives.confirm)

    def _run(self, start: Callable[[], Work]) -> bool:
        if self._is_alone:
            return False
        self._on_wait(True)  # Otherwise the watchdog would kill the whole replica of a hung worker.
        try:
            self.collectives.open(is_step=not self.is_evaluating)
            if not self.collectives.is_cancelled:
                start().wait()
                return True
        except ExchangeFailed as error:
            if self.is_updating:
                raise PlannedRestart(
                    "A worker was lost in a collective inside optimizer.step(), so this worker's update "
                    "is incomplete. The run continues from a replica that completed it, or from its last "
                    "checkpoint."
                ) from error
            if not self.is_evaluating:  # That is repeated before the script gets its result.
                note_stand_ins()
            return False
        finally:
            self._on_wait(False)
        if self.is_evaluating:
            raise UsageError(
                "This worker uses the sharded model, but another worker of its replica does not. Evaluate "
                "the model and gather its weights on every worker, and check the rank only when using "
                "the result."
            )
        note_stand_ins()
        return False
