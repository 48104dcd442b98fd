"""The sizes and counts above which shoal takes another path, and what a scenario has of each.

A path that only a large model takes is untested on GPUs unless it is listed here. ``test_thresholds.py``
checks that the large scenarios of ``test_training.py`` are above all that apply to them.
"""

import enum
from dataclasses import dataclass

import torch

from shoal.distributed import static, static_rank_store
from shoal.distributed.control import checkpoint_store, setup_client, setup_payloads
from shoal.distributed.elastic import state_server, two_level_sums
from shoal.distributed.transfer import serialization, shared_sums, shm
from shoal.fleet.checkpoint import frozen, frozen_watch
from shoal.fleet.checks import replica_check
from shoal.fleet.recovery import epoch_top, rollback
from shoal.fleet.state import staging
from shoal.fleet.step import collectives, executor, noise, rank_buffers
from shoal.fleet.strategies import short_steps
from shoal.fleet.sync.rounds import transport
from shoal.fleet.variables import objects
from shoal.ports.accelerate import accelerator, rank_entries
from shoal.sync import AllReduce, distances, top_k


class Size(enum.Enum):
    """What a threshold is compared with, on one worker."""

    TRAINED_BYTES = "all trained weights"
    STATE_BYTES = "all trained weights, with the optimizer's state"
    WEIGHT_BYTES = "the largest trained weight"
    WEIGHT_ELEMENTS = "its elements"
    FROZEN_BYTES = "the largest frozen weight"
    BUFFER_BYTES = "the largest buffer"
    BUFFER_RATIO = "the bytes of all buffers, over those of all trained weights"
    PART_BYTES = "the tensors that the script keeps beside the model"
    PART_ELEMENTS = "their elements"


@dataclass(frozen=True)
class Threshold:
    """Above ``limit`` of ``size``, shoal takes ``path``."""

    size: Size
    limit: int
    path: str


THRESHOLDS = [
    # Frozen weights and buffers
    Threshold(Size.FROZEN_BYTES, frozen.MIN_BYTES, "a file of its own, or only a digest"),
    Threshold(Size.FROZEN_BYTES, 8 * frozen._ROW_WORDS * frozen._DEVICE_ROWS, "a digest in blocks"),
    Threshold(Size.BUFFER_BYTES, frozen.MIN_BYTES, "a constant buffer counts as frozen"),
    Threshold(Size.BUFFER_RATIO, frozen_watch.BASE_FACTOR, "a base, which no undo copies"),
    Threshold(Size.BUFFER_BYTES, rank_buffers._SMALL_BYTES, "sent only once it has changed"),
    Threshold(Size.BUFFER_BYTES, replica_check._SMALL_BYTES, "its checksum is taken by itself"),
    # A step
    Threshold(Size.TRAINED_BYTES, 2 * AllReduce.bucket_bytes, "several gradient buckets"),
    Threshold(Size.WEIGHT_BYTES, AllReduce.bucket_bytes, "a gradient that fills a bucket"),
    Threshold(Size.WEIGHT_BYTES, replica_check._SMALL_BYTES, "its checksum is taken by itself"),
    Threshold(Size.WEIGHT_ELEMENTS, noise._MAX_ELEMENTS, "the noise is measured on some rows"),
    Threshold(Size.TRAINED_BYTES, short_steps.LARGE_MODEL_BYTES, "a short step is split evenly"),
    Threshold(Size.TRAINED_BYTES, executor._LARGE_MODEL_BYTES, "the heap is trimmed after a join"),
    # A join
    Threshold(Size.WEIGHT_BYTES, setup_payloads.LARGE_BYTES, "a set-up's broadcast by reference"),
    Threshold(Size.WEIGHT_BYTES, serialization.LARGE_BLOCK_BYTES, "a tensor in several blocks"),
    Threshold(Size.STATE_BYTES, 32 * serialization.LARGE_BLOCK_BYTES, "larger blocks"),
    Threshold(Size.STATE_BYTES, state_server._MAX_SHARED_BYTES, "sockets, not shared memory"),
    # Copies of the state, and checkpoints
    Threshold(Size.WEIGHT_BYTES, staging.LARGE_TENSOR_BYTES, "a tensor is staged"),
    Threshold(Size.STATE_BYTES, staging.LARGE_STATE_BYTES, "staging, and provisional checkpoints"),
    Threshold(Size.TRAINED_BYTES, staging.LARGE_STATE_BYTES, "a model file in pieces"),
    Threshold(Size.WEIGHT_BYTES, checkpoint_store.BLOCK_BYTES, "a tensor in several writes"),
    Threshold(Size.STATE_BYTES, checkpoint_store._SYNC_BYTES, "a file is synced in pieces"),
    # What the script keeps
    Threshold(Size.PART_ELEMENTS, rollback._MAX_CLONED_ELEMENTS, "not copied before a step"),
    Threshold(Size.PART_ELEMENTS, epoch_top._MAX_PART_ELEMENTS, "not kept for an epoch's top"),
    Threshold(Size.PART_ELEMENTS, objects._MAX_SUMMED_ELEMENTS, "watched through a sample"),
    Threshold(Size.PART_BYTES, rank_entries._MAX_ENTRY_BYTES, "not compared between ranks"),
]

# No large scenario reaches these. Each is listed under its reason.
NOT_CROSSED = {
    "Only sums on CPUs have them.": [
        shared_sums.CHUNK_BYTES,
        shared_sums.ONE_ROUND_BYTES,
        two_level_sums.CHUNK_BYTES,
        two_level_sums.MIN_BYTES,
    ],
    "Only a state below state_server's limit travels through shared memory.": [
        shm.MIN_SHARED_BYTES
    ],
    "Only sync rules have them.": [transport.CHUNK_BYTES, distances._PIECE, top_k.CHUNK],
    "Only a port under torchrun has them.": [static._CHUNK_BYTES, static_rank_store._CHUNK_BYTES],
    "They need a script's own collectives.": [collectives.INLINE_BYTES, setup_client._CHUNK_BYTES],
    "They need save hooks.": [accelerator._MAX_COMPARED_BYTES, rank_entries._MAX_HOOK_BYTES],
    "It needs a state of thousands of entries.": [rollback._MAX_ENTRIES],
    "They repeat what the steps at powers of two do.": [
        replica_check.CHECK_EVERY_STEPS,
        rollback._REVIEW_EVERY_STEPS,
        frozen_watch.REVIEW_EVERY_STEPS,
    ],
}


def measure(model, part=None, shards=1):
    """Return one worker's sizes, for SGD with momentum. Sizes that do not apply are left out."""
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    fixed = [weight for weight in model.parameters() if not weight.requires_grad]
    trained_bytes = sum(weight.nbytes for weight in trained) // shards
    sizes = {
        Size.TRAINED_BYTES: trained_bytes,
        Size.STATE_BYTES: 2 * trained_bytes,
        Size.WEIGHT_BYTES: max(weight.nbytes for weight in trained) // shards,
        Size.WEIGHT_ELEMENTS: max(map(torch.numel, trained)) // shards,
        Size.FROZEN_BYTES: max((weight.nbytes for weight in fixed), default=0) // shards,
        Size.BUFFER_BYTES: max((buffer.nbytes for buffer in model.buffers()), default=0),
        Size.BUFFER_RATIO: sum(each.nbytes for each in model.buffers()) / (shards * trained_bytes),
    }
    if part is not None:
        sizes |= {Size.PART_BYTES: part.nbytes, Size.PART_ELEMENTS: part.numel()}
    return sizes


def list_uncrossed(sizes):
    return [each for each in THRESHOLDS if each.size in sizes and sizes[each.size] <= each.limit]
