"""What the scripts in this directory observe in each hook. Every process writes one file."""

import copy
import io
import json
import os
import pickle
import re
from pathlib import Path

ITEMS = list(range(24))
rows = []


def observe_shares(place, kind, rank, size, gather):
    """Take this rank's share of the items, and gather them."""
    items = sorted(gather(ITEMS[rank::size]))
    rows.append({"place": place, "kind": kind, "rank": rank, "size": size, "items": items})


def observe_copies(place, **objects):
    """Pickle each object and a deep copy of it, and note the names of shoal's that they hold."""
    for name, value in objects.items():
        try:
            file = io.BytesIO()
            pickle.dump([value, copy.deepcopy(value)], file)
            fault = sorted(set(re.findall(r"shoal\.[\w.]+", file.getvalue().decode("latin-1"))))
        except Exception as error:
            fault = [repr(error)]
        rows.append({"place": place, "kind": "copy", "name": name, "fault": fault})


def write():
    Path(f"observed-{os.getpid()}.json").write_text(json.dumps(rows))
