import os

import pytest

from shoal._support.rank_reads import MAYBE_RANK, watch_reads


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
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    places = {}
    stop = watch_reads(places)
    try:
        eval(expression, {"os": os, "__name__": "__main__"})
    finally:
        stop()
    assert list(places) == ([("rank", "<string>:1")] if is_read else [])


@pytest.mark.parametrize(
    ("expression", "file", "is_read"),
    [
        ("os.environ.copy()", "train.py", True),
        ("os.getenv('LOCAL_RANK')", "site-packages/library.py", True),
        ("list(os.environ.items())", "site-packages/library.py", False),
    ],
)
def test_only_a_librarys_copy_is_no_source_of_the_rank(expression, file, is_read, monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", "1")
    places = {}
    stop = watch_reads(places)
    try:
        eval(compile(expression, file, "eval"), {"os": os, "__name__": "module"})
    finally:
        stop()
    assert list(places) == [(MAYBE_RANK, f"{file}:1")] * is_read
