"""Warn about a sharded script's own sums over all workers that may differ from those under torchrun.

Only the script knows what such a sum means, so neither case can be corrected.
"""

from __future__ import annotations

import functools
import logging
from typing import Any

import torch

from shoal._support.patches import Patch, Undo
from shoal._support.warning_log import caveats
from shoal.fleet.default_group.peers import FleetPeers, Peers
from shoal.fleet.script.caller import describe_frame, find_caller, list_frames
from shoal.fleet.training_step import StepState

_log = logging.getLogger(__name__)

TO_LOCAL = Patch(
    "`DTensor.to_local`",
    active="under `--replica-size`, from `shoal.init_process_group()` to `destroy_process_group()`",
    purpose="`shoal check` names the line if a sum over several replicas follows.",
)


class WholeReads:
    """Where the script has asked for the shard of a weight that the Accelerate port has made whole again."""

    def __init__(self) -> None:
        self._place = ""
        self._knows_placements = False

    def reset(self) -> None:
        self._place = ""
        self._knows_placements = False

    def note_to_local(self) -> None:
        self._place = find_caller()

    def note_placements(self) -> None:
        self._knows_placements = True

    def check_sum(self, workers: int) -> None:
        place, self._place = self._place, ""
        if place and workers > 1 and not self._knows_placements:
            caveats.info(
                "After training, to_local() at %s returns the whole weight. If the sum at %s adds up "
                "shards, it counts that weight %d times. For that, pass "
                "group=parameter.device_mesh.get_group().",
                place,
                find_caller(),
                workers,
            )


whole_reads = WholeReads()


class SumWarnings:
    def __init__(self, replica_size: int) -> None:
        self._replica_size = replica_size
        self._local_read = ""

    def watch_local_reads(self) -> Undo:
        from torch.distributed.tensor import DTensor

        read = DTensor.to_local

        @functools.wraps(read)
        def to_local(*args: Any, **kwargs: Any) -> Any:
            if not torch.compiler.is_compiling():
                _, *libraries, script = list_frames()
                if not libraries:
                    self._local_read = describe_frame(script)
            return read(*args, **kwargs)

        return TO_LOCAL.set(DTensor, "to_local", to_local)

    def note_replica_sum(self, peers: Peers) -> None:
        self._local_read = ""

    def check_sum(self, peers: Peers) -> None:
        whole_reads.check_sum(peers.position()[1])
        replicas = peers.position()[1] // self._replica_size
        if self._local_read and replicas > 1:
            caveats.info(
                "The sum at %s covers %d replicas. If it adds up the shards from to_local() at %s, it "
                "counts each of them %d times. For that, pass group=parameter.device_mesh.get_group().",
                find_caller(),
                replicas,
                self._local_read,
                replicas,
            )
        self._local_read = ""
        if _precedes_weighted_pass(peers):
            _log.warning(
                "The workers have unequal shares of this step, so shoal weights their losses by "
                "samples. If the sum at %s normalizes the loss, as a count of tokens does, this step's "
                "gradient is inexact. Pass drop_last=True, or use fleet.backward(loss, weight=tokens, "
                'reduction="sum").',
                find_caller(),
            )


def _precedes_weighted_pass(peers: Peers) -> bool:
    """Whether a plain ``loss.backward()`` is still to come in a step with fillers or unequal batches."""
    if not isinstance(peers, FleetPeers) or not peers.session.executor.style.is_plain:
        return False
    if peers.step is None or peers.step.state is not StepState.ACCUMULATING:
        return False
    plan = peers.step.plan
    has_fillers = plan.counted_shares != plan.all_shares
    return has_fillers or (plan.stop - plan.start) % sum(plan.all_shares) > 0
