"""Linear decay."""

from __future__ import annotations

import pytest

from shoal.study.trials.curve_spec import lr_factor


def test_linear_decay_by_hand() -> None:
    # 1 - 0.9 t / 100 up to t = 100, then 0.1.
    parameters = {"decay_steps": 100.0, "end_factor": 0.1}
    factors = [lr_factor("linear_decay", t, parameters) for t in (0, 50, 100, 5_000)]
    assert factors == pytest.approx([1.0, 0.55, 0.1, 0.1])
    assert lr_factor("constant", 50, parameters) == 1.0
