"""Compare the loops on generated scripts, and reduce a script that differs.

python -m tests.differential.compare FIRST_SEED LAST_SEED
"""

import dataclasses
import gc
import logging
import logging.handlers
import sys
import tempfile
import warnings
from pathlib import Path

import torch

from shoal import UsageError
from tests.differential import loops
from tests.differential.script import Case

# The known differences. A script may differ only if it has one of them and shoal says so.
LOST_STATE = "was lost before the idle ones had its state"
LATE_PROCESSES = "Persistent loader processes do not see"
RESTARTED_PROCESSES = "gets new loader processes in each epoch"


def assert_same(name, found, expected):
    results, steps = found
    assert steps == expected[1], f"{name}: the steps have other samples"
    assert results, f"{name}: no worker finished"
    for result in results:
        torch.testing.assert_close(
            result, expected[0][0], rtol=1e-5, atol=1e-6, msg=lambda text: f"{name}: {text}"
        )


def compare(case):
    """Raise if shoal differs from the plain loop or DDP, or if the workers or the fault matter."""
    plain = loops.train_plain(case)
    changes_persistent_data = case.persistent and case.epoch_start == "change_data"
    log = logging.handlers.BufferingHandler(10_000)
    with tempfile.TemporaryDirectory() as directory:
        logging.getLogger("shoal").addHandler(log)
        try:
            found = loops.train_shoal(case, Path(directory))
        except UsageError as error:
            has_new_worker = case.fault in ("join", "replace", "resize", "stop", "crash")
            if changes_persistent_data and has_new_worker and LATE_PROCESSES in str(error):
                return
            raise
        finally:
            logging.getLogger("shoal").removeHandler(log)
    lost, late, restarted = (
        any(text in record.getMessage() for record in log.buffer)
        for text in (LOST_STATE, LATE_PROCESSES, RESTARTED_PROCESSES)
    )
    assert not lost or case.fault in ("kill", "replace"), "a false warning about a lost worker"
    # A new worker cannot tell that each random subset has its own loader.
    assert not late or (case.persistent and case.epoch_start in ("change_data", "random_subset"))
    assert not restarted or (case.persistent and case.data == "resumable_stream")
    if lost or (changes_persistent_data and (late or restarted)):
        assert list(map(len, found[1])) == list(map(len, plain[1])), "the steps have other sizes"
        return
    if case.draws_globally:
        alone = loops.train_shoal(dataclasses.replace(case, workers=1, fault="none"), None)
        assert list(map(len, alone[1])) == list(map(len, plain[1])), "the steps have other sizes"
        assert_same("against one undisturbed worker", found, alone)
        return
    assert_same("against the plain loop", found, plain)
    # DDP weights its ranks equally, and fixes the set of parameters that it reduces at the start.
    if case.samples % 2 == 0 and not case.processes and case.epoch_start != "prune":
        assert_same("against DDP", found, loops.train_ddp(case))


def find_difference(case):
    try:
        compare(case)
    except Exception as error:
        return f"{type(error).__name__}: {' '.join(str(error).split())[:400]}"
    return None


def reduce_case(case):
    """Set each feature to its default, as long as the difference remains."""
    for field in dataclasses.fields(case):
        simpler = dataclasses.replace(case, **{field.name: field.default})
        if simpler != case and simpler.is_valid and find_difference(simpler):
            case = simpler
    return case


if __name__ == "__main__":
    logging.getLogger("shoal").handlers = [logging.NullHandler()]
    warnings.simplefilter("ignore")
    compare(Case())
    gc.freeze()  # Each fleet searches the heap for schedulers.
    failed = False
    for seed in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        if find_difference(Case.draw(seed)):
            failed = True
            case = reduce_case(Case.draw(seed))
            print(f"seed {seed}: {case}\n    {find_difference(case)}", flush=True)
    sys.exit(failed)
