"""Finding a library's connections in the table of descriptors."""

import socket
from concurrent.futures import ThreadPoolExecutor

from shoal.distributed.transfer.sockets import connections_of


def test_threads_do_not_take_each_others_duplicates_for_connections():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with socket.create_connection(address) as client, ThreadPoolExecutor(4) as pool:
            found = pool.map(lambda _: tuple(connections_of(0, {address[1]})), range(200))
            assert set(found) == {(client.fileno(),)}
