import socket
import sys

import pytest
from torch.distributed import TCPStore

from shoal.launcher.worker.ports import reserve_port


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not keep the port")
@pytest.mark.filterwarnings("ignore:TCPStore use_libuv=False")  # torch 2.16 has only libuv.
@pytest.mark.parametrize("use_libuv", [True, False])
@pytest.mark.parametrize("host", ["", "127.0.0.1"])
def test_a_reserved_port_is_kept_for_the_store(host, use_libuv):
    port = reserve_port(host)
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", port))
    assert TCPStore("127.0.0.1", port, is_master=True, use_libuv=use_libuv).port == port
