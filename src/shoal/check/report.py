"""The result of ``shoal check``."""

from __future__ import annotations

from dataclasses import dataclass, field

from shoal.check.comparison import Difference
from shoal.check.hazards import Hazard

EXIT_CODES = {"same": 0, "different": 1, "failed": 1, "inconclusive": 3}


@dataclass
class CheckReport:
    """The result of a check. The command's ``--json`` prints these fields.

    Attributes:
        verdict: a key of ``EXIT_CODES``. ``failed`` means that the script fails in the reference run.
        compared: the quantities that were compared in every scenario.
        compared_at_one_size: the other quantities, if runs with equally many workers were compared in them.
        scenarios: those that were run.
        scenario: the one that has the ``difference``.
        difference: the first of ``differences``.
        logs: the scenarios' directory, which is kept unless the verdict is ``same``.
        differences: one for each variable, part and file that differs, and then the error or the difference
            in training that ended the check, if there was one.
        resizes: the numbers of workers that trained in the resize scenario, in order.
        resize_warnings: what the run itself said about those changes.
        not_checked: what that scenario, or the comparison of sizes, could not cover, each with the reason.
        compared_files: those that the undisturbed run left, if a disturbed run's were compared with them.
    """

    verdict: str = "same"
    steps: int = 0
    epochs: int = 0
    global_batch: int | None = None
    compared: list[str] = field(default_factory=list[str])
    compared_at_one_size: list[str] = field(default_factory=list[str])
    scenarios: list[str] = field(default_factory=list[str])
    scenario: str | None = None
    difference: Difference | None = None
    warnings: list[Hazard] = field(default_factory=list[Hazard])
    logs: str | None = None
    differences: list[Difference] = field(default_factory=list[Difference])
    resizes: list[int] = field(default_factory=list[int])
    resize_warnings: list[str] = field(default_factory=list[str])
    not_checked: list[str] = field(default_factory=list[str])
    compared_files: list[str] = field(default_factory=list[str])
