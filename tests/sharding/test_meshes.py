"""A script's two-dimensional mesh after a resize."""

import pytest

from shoal.errors import UsageError
from shoal.fleet.default_group.meshes import _DimensionPeers
from shoal.fleet.default_group.peers import SetupPeers


@pytest.mark.parametrize(("ranks", "size_at_twelve"), [([0, 1, 2, 3], 4), ([0, 4], 3)])
def test_a_mesh_needs_whole_rows(ranks, size_at_twelve):
    workers = [8]
    peers = _DimensionPeers(lambda: SetupPeers(0, workers[-1]), ranks)
    workers.append(12)
    assert len(peers.gather("a sum", b"")) == size_at_twelve
    workers.append(6)
    with pytest.raises(UsageError, match="rows of 4 ranks, which 6 workers do not fill"):
        peers.gather("a sum", b"")
