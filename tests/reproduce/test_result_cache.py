"""The cache of finished jobs."""

import json
from pathlib import Path

import pytest

from shoal.errors import UsageError
from shoal.papers.reproduce.jobs import ResultCache


def test_cached_result_round_trips(tmp_path: Path) -> None:
    store = ResultCache(directory=tmp_path / "long", settings={"lr": 0.1, "seeds": (1, 2)})
    assert store.read("a-1") is None
    assert not (tmp_path / "long").exists()
    store.write("a-1", {"accuracy": 90.5, "spike": float("inf")})
    assert store.read("a-1") == {"accuracy": 90.5, "spike": None}
    assert store.read("a-2") is None
    assert [path.name for path in (tmp_path / "long").iterdir()] == ["a-1.json"]


def test_cache_with_other_settings_is_rejected(tmp_path: Path) -> None:
    ResultCache(directory=tmp_path, settings={"lr": 0.1}).write("a-1", {"accuracy": 1.0})
    other = ResultCache(directory=tmp_path, settings={"lr": 0.2})
    with pytest.raises(UsageError, match=r"a-1\.json was made with other settings.*--out"):
        other.read("a-1")


@pytest.mark.parametrize("content", ["", "{", "[]", '{"values": {}}', "null"])
def test_foreign_file_is_rejected(tmp_path: Path, content: str) -> None:
    (tmp_path / "a-1.json").write_text(content)
    with pytest.raises(UsageError, match="unreadable"):
        ResultCache(directory=tmp_path, settings={}).read("a-1")


def test_partial_file_is_ignored(tmp_path: Path) -> None:
    store = ResultCache(directory=tmp_path, settings={})
    store.write("a-1", {"accuracy": 1.0})
    whole = store.path("a-1").read_text()
    store.path("a-1").unlink()
    (tmp_path / ".a-1.json.99.partial").write_text(whole[: len(whole) // 2])
    assert store.read("a-1") is None
    store.write("a-1", {"accuracy": 2.0})
    assert json.loads(store.path("a-1").read_text())["values"] == {"accuracy": 2.0}
