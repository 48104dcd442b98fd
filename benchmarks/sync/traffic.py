"""Bytes that each sync rule sends per step: kernel counters against the formula.

``bytes_RULE`` is the total of four workers with 1.4 MB of weights and a round every 16 steps.
``ours`` sums TCP_INFO over their HTTP (including headers) and Gloo connections. ``theirs`` is the
payload according to :mod:`shoal.sync.traffic`, or 2 (p - 1) N for a ring all-reduce. Shared memory
is disabled, so weights travel as they would between machines.

The note gives the loopback total in a private network namespace. It adds TCP/IP headers,
acknowledgements, heartbeats, quorums and supervisor messages.

The first worker hosts any parameter server, so its own pulls and pushes are free. In
``bytes_RULE_background``, each worker contacts the server independently and logs only its own
traffic.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from benchmarks.pairing import Row, print_row
from benchmarks.sync.network_namespace import namespace_prefix
from benchmarks.sync.rule_job import WORKERS, run_workers
from benchmarks.sync.rule_worker import RULES

PERIOD = 16


def rows(out: Path, *, quick: bool) -> list[Row]:
    """Measure every rule, plus the bf16 and background variants."""
    prefix = namespace_prefix()
    cases = [(rule, "full", "fixed") for rule in RULES]
    cases += [("leader", "bf16", "fixed"), ("local_sgd", "bf16", "fixed")]
    cases += [(rule, "full", "background") for rule in ("easgd", "downpour")]
    found = []
    for rule, wire, trigger in cases:
        name = f"bytes_{rule}" + ("_bf16" if wire == "bf16" else "")
        name += "_background" if trigger == "background" else ""
        arguments = ["--measure", "bytes", "--rule", rule, "--wire", wire, "--trigger", trigger]
        arguments += ["--period", str(PERIOD), "--rounds", "2" if quick else "8"]
        workers = run_workers(out / name, *arguments, prefix=prefix or ())
        sent = expected_bytes(rule, workers, is_common=trigger == "fixed")
        found.append(row(name, sent, workers, has_namespace=prefix is not None))
        print_row(found[-1])
    return found


def row(name: str, sent: int, workers: dict[str, dict[str, Any]], *, has_namespace: bool) -> Row:
    """Compare one job's counters with ``sent``, the formula's total over all steps."""
    first = workers["w0"]
    steps = first["steps"]
    ours = sum(one["group"] + one["weights"] for one in workers.values()) / steps
    theirs = sent / steps
    note = f"{WORKERS} workers; by TCP_INFO"
    if has_namespace:
        note += f"; {first['loopback'] / steps:,.0f} on a private loopback"
    return Row(
        name=name,
        unit="bytes per step",
        ours=ours,
        theirs=theirs or None,
        peer="formula" if theirs else None,
        ratio=ours / theirs if theirs else None,
        pairs=1 if theirs else 0,
        same_work=bool(theirs),
        note=note,
    )


def expected_bytes(rule: str, workers: dict[str, dict[str, Any]], *, is_common: bool) -> int:
    """Return the expected total payload. With ``is_common``, each worker has logged all traffic."""
    first = workers["w0"]
    if rule == "allreduce":
        return 2 * (WORKERS - 1) * 4 * first["numbers"] * first["steps"]
    return sum(sum(one["formula"].values()) for one in ([first] if is_common else workers.values()))
