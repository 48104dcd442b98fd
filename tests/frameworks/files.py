"""Decide which of the differences between two runs of a script are faults."""

from shoal.check.files.tolerances import is_random_state_file
from tests.frameworks.table import Mode
from tests.whole_result.accepted import FOLLOW_THE_SIZE
from tests.whole_result.comparison import compare_exactly, compare_runs

NO_RESULTS = ("train.py", "output.txt", "control", "runs")
WEIGHTS = (".safetensors", ".pt", ".ckpt", ".metadata")
RESULT_FILES = (".safetensors", "final.pt", "best.txt", "latest", "metrics.csv")
RESULT_KEYS = ("state_dict", "module", "global_step", "best_model_checkpoint")


def is_in_result(difference):
    """Whether it is in the tree, the weights, the last or best checkpoint, or the logged steps."""
    if is_random_state_file(difference):  # There is one for each rank.
        return False
    keys = difference.keys
    if not keys or difference.source.endswith(RESULT_FILES):
        return True
    return keys[0] in RESULT_KEYS or (keys[0] == "log_history" and len(keys) == 2)


def assert_same_files(job, reference, *, is_resized=False):
    # An unedited script starts a new log whenever it restarts.
    ignore = [*NO_RESULTS, "logs"] if job.mode is Mode.UNEDITED else NO_RESULTS
    if job.restarts_trainer and not is_resized:
        comparison = compare_exactly(reference, job.directory, ignore=ignore)
    else:
        comparison = compare_runs(reference, job.directory, accept=FOLLOW_THE_SIZE, ignore=ignore)
    faults = list(comparison.differences)
    is_whole = job.restarts_trainer and not is_resized
    if not (is_whole or job.framework.is_plain_loop):
        # The framework then has another accumulation than the reference, and saves settings and counters.
        faults = list(filter(is_in_result, faults))
    assert not faults, "\n".join(map(str, faults))
    weights = [name for name in comparison.compared if name.endswith(WEIGHTS)]
    assert any("final" in name for name in weights) and len(weights) >= 3
