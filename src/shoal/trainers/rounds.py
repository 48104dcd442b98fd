"""``--sync``: each rank updates its own replica, and a sync rule's rounds take the place of DDP's sums.

The ranks take equally many steps, so they come to the same rounds. They exchange marks only after a round,
since a slow link would stall every step. A crash therefore goes back to the last round's position in the data.
Each survivor keeps its newer weights (:mod:`.replicas`), and the samples since that round are trained again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from shoal._support import file_events
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.distributed.base import Membership, SyncPoint
from shoal.distributed.single import SingleWorld
from shoal.distributed.static import StaticWorld
from shoal.fleet.optim.combined import combine, unwrap_optimizer
from shoal.fleet.state.weights import unwrap_compiled
from shoal.fleet.step.buffers import ModelBuffers, RunningStatistics
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.events import ExclusionWatch, describe_totals, list_round_rows
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.flat import AuxiliaryStateView, FlatWeights, put_statistics
from shoal.fleet.sync.rounds.output_model import exchange_output
from shoal.fleet.sync.rounds.transport import ChainTransport
from shoal.trainers.options import TrainerOptions
from shoal.trainers.peers import Peers
from shoal.trainers.replicas import ReplicaFiles

_log = logging.getLogger(__name__)

STATE_FILE = "rounds.pt"
"""In the framework's folder of a checkpoint: what all ranks' rules have in common."""

_Weights = tuple[Tensor, dict[str, Tensor]]


def stop_averaging(wrapper: nn.Module, stack: ExitStack) -> None:
    """Until ``stack`` closes, keep DDP from sending gradients and buffers."""
    ddp = unwrap_compiled(wrapper)
    if isinstance(ddp, DistributedDataParallel):
        stack.enter_context(ddp.no_sync())
        stack.callback(setattr, ddp, "broadcast_buffers", ddp.broadcast_buffers)
        ddp.broadcast_buffers = False


def _copy_to_host(row: Tensor, statistics: Mapping[str, Tensor]) -> _Weights:
    return row.to("cpu", copy=True), {
        n: each.to("cpu", copy=True) for n, each in statistics.items()
    }


class Rounds:
    """The sync rule of one training. Creating it is collective, as is each method that says so.

    Attributes:
        has_met: The last step has ended in an exchange with the other ranks.
    """

    def __init__(
        self,
        options: TrainerOptions,
        model: nn.Module,
        optimizers: Sequence[Any],
        peers: Peers,
        training: int,
    ) -> None:
        assert options.sync is not None
        self.has_met = True
        self._option = options.overrides.sync
        self._model = unwrap_compiled(model)
        self._optimizers = list(map(unwrap_optimizer, optimizers))
        self._peers = peers
        self._replicas = ReplicaFiles(training, peers)
        self._membership = Membership(tuple(peers.gather(worker_env.name)), (peers.rank,))

        flat, norm = FlatWeights(model), RunningStatistics(self._model)
        buffers = ModelBuffers(self._model, norm)
        auxiliary = AuxiliaryStateView(flat, combine(self._optimizers), norm, buffers)
        world = StaticWorld(device=flat.flat.device) if peers.size > 1 else SingleWorld()
        transport = ChainTransport(world)
        transport.address = f"{worker_env.advertised_host}:0"  # It tells the machines apart.
        self._driver = SyncDriver(
            options.sync,
            flat=flat,
            auxiliary=auxiliary,
            world=world,
            transport=transport,
            wire="bf16" if options.wire == "bf16" else "full",
        )
        self._driver.trains_on = lambda: not self._has_ended
        self._parameters = list(self._model.parameters())
        self._exclusions = ExclusionWatch()
        self._meetings = 0
        self._has_begun = False
        self._has_ended = False
        self._are_replicas_equal = True
        self._output: _Weights | None = None  # until the next step
        self._is_showing = False

    def _meet(
        self, joiners: frozenset[str] = frozenset(), *, is_last: bool = False, leaves: bool = False
    ) -> FleetExchange:
        names = self._membership.names
        reports = self._peers.gather(self._driver.report(ends_run=is_last).encode())
        leaving = frozenset(names if is_last or leaves else ())
        point = SyncPoint(self._membership, dict(zip(names, reports, strict=True)), leaving)
        self._meetings += 1
        return self._driver.exchange(point, joiners, str(self._meetings))

    # The start

    def begin(self, updates: int | None) -> None:
        """Start the rule for that many updates on each rank, unless it is loaded. Collective."""
        if self._has_begun:
            return
        choice, size = self._driver.choice, self._peers.size
        choice.plan(updates=updates, workers=size, is_final=True)
        if self._peers.rank == 0:
            if choice.settings:
                trainer_link.record("note", text=choice.describe(self._option, updates, size))
            if warning := choice.describe_shortfall(self._option, updates, size):
                _log.warning("%s", warning)
        self._admit(has_own_replica=False)

    def load(self, directory: Path, step: int, *, is_final: bool) -> None:
        """Continue from a checkpoint's folder, whose weights and optimizers are loaded. Collective.

        Args:
            is_final: The weights are the output of a finished training, and must stay.
        """
        driver, own = self._driver, None
        with file_events.unobserved():
            self._load_state(directory / STATE_FILE)
            if not is_final:
                own = self._replicas.take(step, driver.totals.count)
        if own is not None:
            self._write_weights((own["row"], own["statistics"]))
            for optimizer, state in zip(self._optimizers, own["optimizers"], strict=True):
                optimizer.load_state_dict(optimizer.state_dict() | {"state": state})
        if own is not None or is_final:
            driver.load_row_state(own["rule"] if own else {})
        self._admit(has_own_replica=own is not None or is_final)
        self._are_replicas_equal = not any(self._peers.gather(own is not None))

    def _load_state(self, file: Path) -> None:
        """Each disk has a survivor's, and those may have been a step or a round apart. Take rank 0's."""
        driver = self._driver
        driver.load_state_dict(torch.load(file, "cpu", weights_only=True))
        counters = self._peers.gather((driver.steps, driver.since, driver.totals.count))
        if len(set(counters)) > 1:
            differs = counters[self._peers.rank] != counters[0]
            path = file.with_suffix(".received") if differs else file
            self._peers.send_file(0, path, is_receiver=differs)
            if differs:
                driver.load_state_dict(torch.load(path, "cpu", weights_only=True))

    def continue_converted(self, state: dict[str, Any]) -> None:
        """Continue a converted state's rule, with one replica for all. Collective."""
        self._driver.load_state_dict(state)
        self._admit(has_own_replica=False)

    def _admit(self, *, has_own_replica: bool) -> None:
        pairs = zip(self._membership.names, self._peers.gather(has_own_replica), strict=True)
        joiners = frozenset(name for name, has in pairs if not has)
        self._driver.admit(self._meet(joiners), joiners, is_new=not has_own_replica)
        self._has_begun = True

    # A step

    def begin_step(self) -> None:
        driver = self._driver
        self._output = None
        driver.totals.begin_training()
        driver.add_parameters(i for i, each in enumerate(self._parameters) if each.requires_grad)
        driver.before_step()

    def reduce_gradients(self, samples: int) -> None:
        """Exchange the step's gradients, if the rule does that. Collective."""
        driver = self._driver
        if driver.reduces:
            driver.flat.write_gradients(
                driver.reduce(self._meet(), driver.flat.gradients(), samples)
            )

    def end_step(self, *, lr: float, loss: float, samples: int, is_last: bool) -> None:
        """Count an update, and run a round if one is due. Collective."""
        driver = self._driver
        self._output = None
        self._are_replicas_equal = False
        driver.observe(lr=lr, loss=loss, samples=samples)
        self.has_met = driver.is_due or driver.rule.period is None
        if driver.is_due:
            self._run_round(is_last=is_last)
        else:
            driver.rest()

    def end_period(self) -> None:
        """Run the next round now, since the ranks are about to restart. Collective.

        A rule that acts between its rounds cannot do that. Its replicas continue as they are.
        """
        rule = self._driver.rule
        if self._driver.since and rule.period is not None and not rule.needs_lockstep:
            self._run_round(leaves=True)

    def _run_round(self, *, is_last: bool = False, leaves: bool = False) -> None:
        driver = self._driver
        before = dict(driver.traffic.payload_bytes)
        with driver.totals.timing():
            exchange = self._meet(is_last=is_last, leaves=leaves)
            events = driver.round(exchange)
        self._output = None
        names = dict(zip(exchange.members, self._membership.names, strict=True))
        is_primary = self._peers.rank == 0
        if is_primary:
            self._exclusions.observe(events, names)
        payload = driver.traffic.count_since(before)
        for row in list_round_rows(events, names, payload=payload, is_primary=is_primary):
            trainer_link.record(row.pop("kind"), **row)

    # The output model

    def _read_weights(self) -> _Weights:
        return _copy_to_host(self._driver.flat.x, self._driver.auxiliary.read().statistics)

    @torch.no_grad()
    def _write_weights(self, weights: _Weights) -> None:
        flat = self._driver.flat
        _ = flat.x  # This makes the parameters views of the vector again.
        flat.write(weights[0])
        put_statistics(self._model, weights[1])

    @property
    def _has_other_output(self) -> bool:
        return not self._are_replicas_equal and self._peers.size > 1

    def _show_output(self) -> _Weights:
        driver = self._driver
        if self._output is None:
            which = driver.default_output
            self._output = _copy_to_host(
                *exchange_output(which, driver, self._meet(), driver.steps)
            )
        self._write_weights(self._output)
        return self._output

    @contextmanager
    def showing_output(self) -> Iterator[None]:
        """Give the model the rule's output weights for the block. Collective.

        The replica then returns, except for the values that the block has changed, as by pruning.
        """
        flat = self._driver.flat
        if self._is_showing or not self._has_other_output:
            flat.release()
            yield
            return
        row, statistics = self._read_weights()
        shown = self._show_output()[0]
        flat.release()
        self._is_showing = True
        try:
            yield
        finally:
            self._is_showing = False
            present = flat.x.cpu()
            self._write_weights((torch.where(present == shown, row, present), statistics))

    def finish(self) -> None:
        """Leave the output weights in the model. Collective."""
        self._has_ended = True
        self._output = None
        if self._has_other_output:
            self._show_output()
        self._driver.flat.release()
        self._are_replicas_equal = True
        if (early := self._driver.early) is not None:
            early.wait()
        if self._peers.rank == 0:
            trainer_link.record(
                "rounds", step=self._driver.steps, trigger="fixed", **describe_totals(self._driver)
            )

    # Checkpoints

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Enclose a checkpoint that all ranks wait for. Its writer may be faulty, and the output is not."""
        with ExitStack() as stack:
            if self._driver.keeps_leader:
                stack.enter_context(self.showing_output())
            yield

    def write_state(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        torch.serialization.save(self._driver.state_dict(), directory / STATE_FILE)

    def write_replica(self, step: int) -> None:
        """Keep this rank's for a restart from the checkpoint of that step."""
        driver = self._driver
        if self._has_begun and not self._has_ended and self._peers.size > 1:
            replica = {
                "row": driver.flat.x,
                "statistics": dict(driver.auxiliary.read().statistics),
                "optimizers": [optimizer.state_dict()["state"] for optimizer in self._optimizers],
                "rule": driver.read_row_state(),
            }
            self._replicas.write(step, driver.totals.count, replica)

    def remove_replicas(self) -> None:
        """Call it once the training has a later checkpoint, or has ended."""
        self._replicas.remove()
