"""``preloaded.py MODULE...`` is a fork server of launchers, which saves each launch most of its CPU time."""

import importlib
import json
import os
import sys

from shoal.launcher.forking.server import serve
from shoal.launcher.worker.worker_main import TRAINING_MODULES
from tests.support import forked
from tests.support.processes import PRELOAD

if __name__ == "__main__":
    for name in (*PRELOAD, *TRAINING_MODULES, *sys.argv[1:]):
        importlib.import_module(name)
    serve()
    forked.main(json.loads(os.environ.pop("SHOAL_TEST_ARGUMENTS")))
