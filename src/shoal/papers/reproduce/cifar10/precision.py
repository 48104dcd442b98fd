"""Choose and report the precision of forward passes. Emulated bf16 is far slower than float32."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from shoal._support.torch_internals import has_native_bf16
from shoal.papers.reproduce.jobs import JobResult
from shoal.papers.reproduce.paper import Settings
from shoal.papers.reproduce.runs import Runs


def allows_bf16(table: Settings) -> bool:
    return table["settings"].get("workload", "").endswith(":build_bf16_workload")


def get_precision(table: Settings, run: JobResult) -> str:
    """A run that records no precision used bf16 if its experiment allows that."""
    if table["kind"] == "elastic":  # Its recipe decided, by the processor.
        return run.get("precision", "not recorded")
    return run.get("precision", "bf16" if allows_bf16(table) else "float32")


def choose_precision(table: Settings, paired: Iterable[JobResult]) -> str:
    """Use bf16 where it is native, unless a stored run of the same seed did not."""
    is_shared = all(get_precision(table, run) == "bf16" for run in paired)
    is_wanted = allows_bf16(table) or table["kind"] == "elastic"  # by its recipe's cpu_bf16
    return "bf16" if is_wanted and has_native_bf16() and is_shared else "float32"


def describe_precisions(table: Settings, runs: Runs) -> str:
    """Count the seeds of each precision, and name the methods where those of a seed differ.

    ``runs`` has a study's searches under one name, or else each method's runs on the same seeds.
    """
    counts: Counter[str] = Counter()
    for paired in zip(*runs.values(), strict=True):
        methods: dict[str, list[str]] = {}
        for method, run in zip(runs, paired, strict=True):
            methods.setdefault(get_precision(table, run), []).append(method)
        parts = [f"{precision} for {' and '.join(own)}" for precision, own in methods.items()]
        counts[" but ".join(parts if len(methods) > 1 else methods)] += 1
    if len(counts) == 1:
        return next(iter(counts))
    unit = "searches" if table["kind"] == "study" and len(runs) == 1 else "seeds"
    return "; ".join(f"{text} in {n} of {counts.total()} {unit}" for text, n in counts.items())
