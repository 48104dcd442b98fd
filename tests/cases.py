"""A pytest plugin with three marks that divide a parametrized test's cases between the suites.

``fast_cases(n)`` keeps ``n`` cases in ``make test``, and marks the others ``slow``.
``ci_covers(n)`` keeps in CI enough cases to have every combination of values of any ``n`` parameters, and
marks the others ``release_check``. Only the test's own list of cases decides which ones stay.
``ci_cases(*ids)`` keeps the slow cases with these ids in CI, and marks the other slow ones ``release_check``.
"""

import collections
import itertools

import pytest

from tests.selection import NOT_FAST, SLOW


def list_combinations(case, size):
    """Values count as equal only if they are one object, because a tensor has no useful equality."""
    values = [(name, id(value)) for name, value in case.callspec.params.items()]
    return set(itertools.combinations(values, size))


def cover(cases, size):
    """Return few cases that have all combinations of ``size`` values which ``cases`` have."""
    combinations = {case: list_combinations(case, size) for case in cases}
    missing = set().union(*combinations.values())
    uses = collections.Counter()
    chosen = []

    def rate(case):
        """Among equally useful cases, prefer the one whose values have been used least."""
        values = list_combinations(case, 1)
        return len(combinations[case] & missing), -sum(uses[value] for value in values)

    while missing:
        chosen.append(best := max(cases, key=rate))
        missing -= combinations[best]
        uses.update(list_combinations(best, 1))
    return chosen


def spread(cases, count):
    """Return ``count`` cases from the first to the last, which differ in as many values as possible."""
    varied = cover(cases, 1)
    if count >= len(varied):
        return [*varied, *(case for case in cases if case not in varied)][:count]
    return [varied[i * (len(varied) - 1) // max(count - 1, 1)] for i in range(count)]


def divide(items, mark, choose, other_mark):
    tests = collections.defaultdict(list)
    for item in items:
        if item.get_closest_marker(mark) and not item.get_closest_marker(other_mark):
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        (number,) = cases[0].get_closest_marker(mark).args
        for case in set(cases) - set(choose(cases, number)):
            case.add_marker(other_mark)


def keep_named_cases(items):
    for item in items:
        mark = item.get_closest_marker("ci_cases")
        is_slow = any(map(item.get_closest_marker, SLOW))
        if mark and is_slow and item.callspec.id not in mark.args:
            item.add_marker("release_check")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """This runs before ``-k`` and ``-m`` remove any case."""
    divide(items, "ci_covers", cover, "release_check")
    fast = [item for item in items if not any(m.name in NOT_FAST for m in item.iter_markers())]
    divide(fast, "fast_cases", spread, "slow")
    keep_named_cases(items)
