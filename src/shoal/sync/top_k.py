"""Encode the largest entries of a vector as 2-bit values with packed positions.

The vector is cut into chunks of 4,096 entries, and each keeps its k largest. A value is a sign and one
of its chunk's two magnitudes. The positions of all n kept entries are Elias-Fano coded: their L low bits
are stored as they are, and the rest in unary. A message has these parts::

    magnitudes    2 bfloat16 per chunk
    high bits     one 1 for each entry, and one 0 for each 2^L positions
    low bits      L per entry, with L = floor(log2(4096 / k))
    value bits    2 per entry

At a density of 1/32 that is 9 bits per kept entry. A message of only zero bytes is *empty*, and stands for
a worker that has no update.

Source: The chunks and 2-bit values follow SparseLoCo (Sarfi et al. 2025, arXiv 2508.15706).
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from shoal.errors import ShoalError

CHUNK = 4096
_MAGNITUDE_BYTES = 4  # per chunk


@dataclass(frozen=True)
class TopKCodec:
    """The format for vectors of ``size`` entries, of which the share ``density`` is sent.

    Example:
        >>> codec, vector = TopKCodec(size=4, density=0.5), torch.tensor([1.0, -8.0, 0.5, 2.0])
        >>> total = torch.zeros(4)
        >>> codec.add_to(total, codec.encode(vector))
        >>> total.tolist()
        [0.0, -8.0, 0.0, 2.0]
    """

    size: int
    density: float

    @property
    def message_bytes(self) -> int:
        """The length of every message."""
        bits = self._high_bits + self._entries * (self._low_bits + 2)
        return _MAGNITUDE_BYTES * self._chunks + -(-bits // 8)

    @property
    def _chunks(self) -> int:
        return -(-self.size // CHUNK)

    @property
    def _kept(self) -> int:
        """Per chunk. A model that is smaller than a chunk keeps the same share of its own entries."""
        return max(1, round(self.density * min(CHUNK, self.size)))

    @property
    def _width(self) -> int:
        return min(CHUNK, self.size)

    @property
    def _entries(self) -> int:
        return self._chunks * self._kept

    @property
    def _low_bits(self) -> int:
        return (self._width // self._kept).bit_length() - 1

    @property
    def _high_bits(self) -> int:
        return self._entries + ((self._chunks * self._width - 1) >> self._low_bits)

    def encode(self, vector: Tensor) -> Tensor:
        """Return the CPU bytes for a ``[size]`` vector. Non-finite entries stay non-finite."""
        if not vector.any():
            return torch.zeros(self.message_bytes, dtype=torch.uint8)
        padding = -self.size % self._width
        chunks = torch.nn.functional.pad(vector, (0, padding)).view(-1, self._width)
        columns = chunks.abs().topk(self._kept, sorted=False).indices.sort().values
        values = chunks.gather(1, columns).float().cpu()
        sizes = values.abs()
        is_large = sizes > sizes.mean(1, keepdim=True)
        means = [(sizes * m).sum(1) / m.sum(1).clamp(min=1) for m in (~is_large, is_large)]
        magnitudes = torch.stack(means, 1).bfloat16().view(torch.uint8).flatten()

        places = (
            (columns.cpu() + self._width * torch.arange(self._chunks)[:, None]).flatten().numpy()
        )
        high = np.zeros(self._high_bits, np.uint8)
        high[(places >> self._low_bits) + np.arange(self._entries)] = 1
        low = [(places >> bit & 1).astype(np.uint8) for bit in range(self._low_bits)]
        flags = [flag.flatten().numpy() for flag in (values < 0, is_large)]
        packed = np.packbits(np.concatenate([high, *low, *flags]))
        return torch.cat([magnitudes, torch.from_numpy(packed)])

    def add_to(self, total: Tensor, message: Tensor, factor: float = 1.0) -> None:
        """Add ``factor`` times a message's vector to the ``[size]`` tensor ``total``.

        Raises:
            ShoalError: The message is malformed. ``total`` is then unchanged.
        """
        if message.dtype != torch.uint8 or message.shape != (self.message_bytes,):
            raise _malformed(f"it is not a row of {self.message_bytes} bytes")
        if not message.any():
            return
        head = _MAGNITUDE_BYTES * self._chunks
        magnitudes = message[:head].clone().view(torch.bfloat16).view(-1, 2)
        bits = np.unpackbits(message[head:].numpy())
        ones = np.flatnonzero(bits[: self._high_bits])
        if len(ones) != self._entries:
            raise _malformed(f"it has {len(ones)} positions instead of {self._entries}")
        end = self._high_bits + self._entries * (self._low_bits + 2)
        *low, is_negative, is_large = bits[self._high_bits : end].reshape(-1, self._entries)
        places = (ones - np.arange(self._entries)) << self._low_bits
        for bit, row in enumerate(low):
            places |= row.astype(np.int64) << bit
        chunks = np.arange(self._entries) // self._kept
        if (np.diff(places) <= 0).any() or (places // self._width != chunks).any():
            raise _malformed("its positions are out of order")
        if (magnitudes < 0).any():
            raise _malformed("a magnitude is negative")
        values = magnitudes.double().numpy()[chunks, is_large] * np.where(
            is_negative, -factor, factor
        )
        inside = places < self.size
        index = torch.from_numpy(places[inside]).to(total.device)
        total[index] += torch.from_numpy(values[inside]).to(total)


def average_messages(codec: TopKCodec, messages: Tensor, *, like: Tensor) -> Tensor | None:
    """Return the ``[1, size]`` mean of the messages that are not empty, or None if all are."""
    filled = [message for message in messages if message.any()]
    mean = torch.zeros_like(like)
    for message in filled:
        codec.add_to(mean[0], message, 1 / len(filled))
    return mean if filled else None


def _malformed(reason: str) -> ShoalError:
    return ShoalError(
        f"Refused a worker's compressed update, because {reason}. Check that all machines run the "
        "same script and version of shoal."
    )
