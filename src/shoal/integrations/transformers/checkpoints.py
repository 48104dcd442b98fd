"""Pass a ``Trainer``'s best checkpoint between the workers of a fleet."""

from __future__ import annotations

from transformers.trainer import OPTIMIZER_NAME

from shoal.frameworks.hugging_face.checkpoints import BestCheckpoint, list_files
from shoal.integrations.shared.file_transfer import pass_on, read_pieces, write_pieces
from shoal.integrations.shared.workers import Workers


def share_best(checkpoint: BestCheckpoint, workers: Workers) -> None:
    """Send the model to the workers that lack it. If the sender is lost, the next one repeats that."""
    tried: set[str] = set()
    while True:
        content, directory = checkpoint.find()
        contents = dict(workers.gather((workers.name, int(content))))
        best = max(contents.values())
        holders = [name for name in contents if contents[name] == best and name not in tried]
        if best == min(contents.values()) or not holders:
            return
        tried.add(holders[0])
        names = list_files(directory) if holders[0] == workers.name else []
        names = [name for name in names if name != OPTIMIZER_NAME]
        pieces = pass_on(workers, read_pieces(directory, names))
        if content < best:
            checkpoint.create_copy(lambda target, pieces=pieces: write_pieces(pieces, target))
        for _ in pieces:
            pass
