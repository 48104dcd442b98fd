"""Evaluate saved models in a process that cannot import shoal.

Reads pickled (case, path) pairs from stdin and prints one loss for each.
"""

import contextlib
import pickle
import sys

from safetensors.torch import load_file

if __name__ == "__main__":
    sys.modules["shoal"] = None
    while sys.stdin.buffer.peek():
        with contextlib.redirect_stdout(sys.stderr):
            case, path = pickle.load(sys.stdin.buffer)
            model = case.make_model(seed=99)
            model.load_state_dict(load_file(path))
            loss = case.evaluate(model)
        print(loss, flush=True)
