"""Stochastic gradient push: gossip along a changing directed graph, exact on average."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Size, Tensor

from shoal.scaling.checks import integer
from shoal.sync.base import Exchange, Outcome, Signals
from shoal.sync.periodic import PeriodicRule
from shoal.sync.states import ON_WEIGHTS_DEVICE, PER_ROW, PER_ROW_FROM_ZERO, Counters
from shoal.sync.wire import find_origin, resolve_rounding, sending_changes


@dataclass(frozen=True, kw_only=True, eq=False)
class SGPState(Counters):
    """Push-sum state: the ``[rows, 1]`` weight w minus 1, and the weights after the last round.

    ``origin`` holds the ``[1, d]`` initial weights, from which a bfloat16 wire sends differences.
    """

    rounds: int = 0
    surplus: Tensor = field(metadata=PER_ROW_FROM_ZERO | ON_WEIGHTS_DEVICE)
    mixed: Tensor = field(metadata=PER_ROW)
    origin: Tensor | None = None


@dataclass(frozen=True, kw_only=True)
class SGP(PeriodicRule[SGPState]):
    """After each step, keep a share of the weights and push equal shares to ``peers`` others.

    Use it to avoid collectives: a worker's traffic does not grow with the fleet. Workers agree only in
    the limit. This is the synchronous algorithm, so real workers wait for the slowest and a lost message
    fails the whole exchange. The simulator drops only that message.

    The model is z = y / w, for pushed sum y and weight w. A step moves y as far as z. Then::

        y_i <- (y_i + sum of the senders' y) / (peers + 1);   w_i likewise;   z_i = y_i / w_i

    In round k, rank i sends to i + 2^(k + j) for j < peers, with exponents modulo ceil(log2 p) and ranks
    modulo p.

    Args:
        sync_every: Optimizer steps between rounds, >= 1.
        peers: Recipients per worker, >= 1, capped at ceil(log2 p).

    Raises:
        UsageError: An argument is out of range.

    Source: Assran et al. 2019, with the exponential graph.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> rule, exchange, x = SGP(), Stacked(2), torch.tensor([[0.0], [4.0]])
        >>> rule.after_step(rule.init(x, exchange), x, exchange, Signals()).x.tolist()
        [[2.0], [2.0]]
    """

    sync_every: int = integer(1)
    peers: int = integer(1)

    name = "sgp"
    alone = "plain SGD: there are no peers"
    state_type = SGPState

    def init(self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None) -> SGPState:
        """Start every push-sum weight at 1."""
        origin = find_origin(x, exchange)
        return SGPState(surplus=torch.zeros_like(x[:, :1]), mixed=x.clone(), origin=origin)

    def offsets(self, workers: int, exchange: int) -> list[int]:
        """Return the rank offsets of the recipients in round number ``exchange``.

        Example:
            >>> [SGP().offsets(8, k) for k in range(4)], SGP(peers=2).offsets(5, 2)
            ([[1], [2], [4], [1]], [4, 1])
        """
        powers = (workers - 1).bit_length()
        return [2 ** ((exchange + peer) % powers) for peer in range(min(self.peers, powers))]

    def exchange_round(
        self, state: SGPState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[SGPState]:
        """Push shares of y and w, add those received, and divide."""
        state = replace(state, since=0, rounds=state.rounds + 1)
        workers = exchange.workers
        if workers == 1:
            return Outcome(x=x, state=replace(state, mixed=x.clone()))
        pushed = x + state.mixed * state.surplus
        offsets = self.offsets(workers, state.rounds - 1)
        share = torch.cat([pushed, state.surplus + 1], dim=1) / (len(offsets) + 1)
        total, reference = share, state.origin
        if reference is not None:
            reference = torch.nn.functional.pad(reference, (0, 1), value=1) / (len(offsets) + 1)
        for offset in offsets:
            targets = [(rank + offset) % workers for rank in range(workers)]
            with sending_changes(exchange, reference):
                total = total + resolve_rounding(exchange.send(share, targets), share, reference)
        weight = total[:, -1:]
        mixed = total[:, :-1] / weight
        state = replace(state, surplus=weight - 1, mixed=mixed.clone())
        return Outcome(x=mixed, state=state, is_round=True)
