"""The version handshake."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.distributed.control import client
from shoal.distributed.control.client import SOURCE, version_conflict, versions


def digest_of(package: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(client, "resources", SimpleNamespace(files=lambda _: package))
    return client.source_digest()


def test_digest_covers_only_protocol_packages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    step, page = tmp_path / "fleet" / "step.py", tmp_path / "report" / "page.py"
    for path in (step, page):
        path.parent.mkdir()
        path.write_text("SLOTS = 7\n")
    before = digest_of(tmp_path, monkeypatch)
    page.write_text("SLOTS = 8\n")
    assert digest_of(tmp_path, monkeypatch) == before, "report code must not affect the digest"
    step.write_text("SLOTS = 8\n")
    edited = digest_of(tmp_path, monkeypatch)
    assert edited != before
    step.rename(step.with_name("steps.py"))
    assert digest_of(tmp_path, monkeypatch) not in (before, edited)


def test_digest_is_fixed_at_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = versions()[SOURCE]
    assert digest_of(tmp_path, monkeypatch) != before
    assert versions()[SOURCE] == before


def test_source_mismatch_names_both_digests() -> None:
    ours = versions()
    assert ours[SOURCE] and version_conflict(ours, ours) is None
    message = version_conflict(ours, {**ours, SOURCE: "00000000"})
    assert message is not None and "\n" not in message
    assert (
        "00000000 on the worker" in message
        and str(ours[SOURCE]) in message
        and "--resume" in message
    )
