"""Select the results of the thread workers that finished."""

from tests.support.threads import Ended, ThreadScript


def survivors(results, script=None):
    """Return the workers' results. Only a worker that ``script`` ends, or adds too late, may lack one."""
    script = script or ThreadScript()
    allowed = {"killed": script.kills, "left": script.leaves, "late": script.joins}
    for number, result in enumerate(results):
        assert not isinstance(result, Ended) or number in allowed[result.how], (number, result)
    finished = [result for result in results if not isinstance(result, Ended)]
    assert finished, results
    return finished
