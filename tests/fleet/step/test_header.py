"""Every field of a step's header has a slot of its own, and is read from that slot."""

from dataclasses import fields

import pytest
import torch

from shoal.fleet.step.checksum import encode_checksum
from shoal.fleet.step.header import HeaderFields, HeaderLayout

NAMES = [field.name for field in fields(HeaderFields)]


@pytest.mark.parametrize("statistics", [0, 5])
@pytest.mark.parametrize("shards", [0, 2])
def test_a_header_returns_from_its_tensor(shards, statistics):
    layout = HeaderLayout(shards=shards, parameters=3, buffers=2, statistics=statistics)
    header = layout.create_header()
    for number, name in enumerate(NAMES, start=1):
        setattr(header, name, float(number))
    header.data_checksum = encode_checksum(123)
    header.replica_checksum = encode_checksum(456)
    header.shard_checksums = [encode_checksum(789 + shard) for shard in range(shards)]
    header.usage = [1.0, 0.0, 1.0]
    header.changed_buffers = [0.0, 1.0]
    header.has_edited_statistics = statistics > 0
    header.world_flags = [0.5, -1.0]

    tensor = torch.zeros(layout.count_slots(flag_slots=2))
    values = layout.encode(header)
    tensor[: len(values)] = torch.tensor(values)
    tensor[layout.buffers] = torch.tensor(header.changed_buffers)
    tensor[layout.statistics] = 7.0
    tensor[layout.world_flags] = torch.tensor(header.world_flags)

    assert layout.decode(layout.select_for_host(tensor).tolist()) == header
    assert tensor[layout.loss].tolist() == [header.loss, header.nonfinite_losses]


def test_a_weight_beyond_the_integers_of_float32_stays_exact():
    layout = HeaderLayout(shards=0, parameters=0, buffers=0, statistics=0)
    total = torch.zeros(layout.count_slots(flag_slots=0))
    for weight in (2**30 + 1, 3):
        header = layout.create_header()
        header.add_weight(weight)
        total += torch.tensor(layout.encode(header))
    assert layout.decode(total.tolist()).weight == 2**30 + 4
