"""Train kinds of samplers under ``shoal run --adapt``, and append each worker's batches to ``ROW.jsonl``.

The arguments are rows of the table. After ``kill=STEP``, the first rank 0 is killed at that step.
"""

import json
import os
import signal
import sys
import warnings
from functools import partial

from tests.integrations.order.kinds import KINDS
from tests.integrations.order.record import TRAIN


def note_batch(row, fatal_step, epoch, step, indices):
    if step == fatal_step and os.environ["SHOAL_WORKER"] == "w0":
        os.kill(os.getpid(), signal.SIGKILL)
    with open(f"{row}.jsonl", "a") as file:
        file.write(json.dumps([epoch, step, indices]) + "\n")


if __name__ == "__main__":
    warnings.filterwarnings("ignore", ".*(many workers|LeafSpec)")
    fatal_step = None
    for argument in sys.argv[1:]:
        if argument.startswith("kill="):
            fatal_step = int(argument.removeprefix("kill="))
        else:
            framework, kind = argument.split("-")
            TRAIN[framework](KINDS[framework][kind], partial(note_batch, argument, fatal_step))
