"""Training and transfers without the POSIX facilities that Windows lacks."""

import subprocess
import sys

import pytest

SCRIPT = """
import os, pathlib, sys, torch
sys.modules["fcntl"] = None
del os.statvfs
from shoal import init
from shoal.distributed.transfer import client, server, shm
shm.FOLDER = pathlib.Path(sys.argv[1])
weights = server.WeightServer("127.0.0.1", "token", 60.0)
weights.publish_copy("key", "w", torch.ones(2**20))
print(int(client.fetch([weights.address], "key", "token", idle_seconds=60.0).tensors["w"].sum()))
weights.close()
"""


@pytest.mark.slow
@pytest.mark.release_check
def test_import_and_transfer_need_no_fcntl(tmp_path) -> None:
    command = [sys.executable, "-c", SCRIPT, str(tmp_path / "missing")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout == f"{2**20}\n", done.stderr
