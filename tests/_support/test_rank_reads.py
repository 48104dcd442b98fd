import os

import pytest

from shoal._support.rank_reads import watch_reads


@pytest.mark.parametrize(
    ("expression", "is_read"),
    [
        ("os.environ['RANK']", True),
        ("os.getenv('RANK')", True),
        ("{**os.environ, 'SHARD': os.environ['RANK']}", True),
        ("dict(os.environ)", False),
        ("{**os.environ}", False),
        ("os.environ.copy()", False),
        ("'RANK' in os.environ", False),
    ],
)
def test_a_copy_of_the_environment_is_not_a_read(expression, is_read, monkeypatch):
    monkeypatch.setenv("RANK", "1")
    places = {}
    stop = watch_reads(places)
    try:
        eval(expression, {"os": os, "__name__": "__main__"})
    finally:
        stop()
    assert list(places) == ([("rank", "<string>:1")] if is_read else [])
