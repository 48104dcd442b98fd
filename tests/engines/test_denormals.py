"""Flushing denormal floats to zero."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch

from shoal.study.execution.device import flushed_denormals


@pytest.fixture(autouse=True)
def _ordinary() -> Iterator[None]:
    yield
    torch.set_flush_denormal(False)
    torch.set_num_threads(1)


def halved() -> float:
    return float(torch.tensor([1.5e-38]).mul(0.5))


def test_denormals_are_flushed_only_inside_the_context() -> None:
    assert halved() > 0
    with flushed_denormals():
        assert halved() == 0
        with flushed_denormals():
            assert halved() == 0
        assert halved() == 0  # the inner context keeps the outer setting
    assert halved() > 0


def test_setting_is_restored_after_an_exception() -> None:
    with pytest.raises(RuntimeError, match="within"), flushed_denormals():
        raise RuntimeError("within")
    assert halved() > 0


def test_nothing_is_flushed_with_several_threads() -> None:
    torch.set_num_threads(2)
    with flushed_denormals():
        assert halved() > 0
