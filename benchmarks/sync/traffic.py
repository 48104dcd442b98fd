"""What each sync rule sends per step, by the kernel's counters, against the formula.

`bytes_RULE`  bytes that four workers send per step, all together, a round every 16 steps, 1.4 MB of weights.
`ours` is the sum over the workers' own connections of what TCP_INFO says was sent: weights by HTTP with its
heads, means and messages by gloo; `theirs` the formula's payload for the same steps (the record of
:mod:`shoal.sync.traffic`; for all-reduce a ring's 2 (p - 1) N); the ratio is measured over formula. Weights go
by sockets here, as between machines; workers of one machine read a leader's in shared memory otherwise.

The note has what a loopback carried in a network namespace that held nothing else: TCP's and IP's heads, empty
acknowledgements, heartbeats, the coordinator's quorums and the supervisor's messages included. Where a rule
has a server, the first worker keeps it, and its own visits cost nothing. `bytes_RULE_background`: each worker
visits it alone; everybody's record is of its own visits.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from benchmarks.pairing import Row, print_row
from benchmarks.sync.network_namespace import prefix
from benchmarks.sync.rule_job import WORKERS, measured
from benchmarks.sync.rule_worker import RULES

PERIOD = 16


def rows(out: Path, *, quick: bool) -> list[Row]:
    """One row for each rule, and one for half the bytes."""
    before = prefix()
    cases = [(rule, "full", "fixed") for rule in RULES]
    cases += [("leader", "bf16", "fixed"), ("local_sgd", "bf16", "fixed")]
    cases += [(rule, "full", "background") for rule in ("easgd", "downpour")]
    found = []
    for rule, wire, trigger in cases:
        name = f"bytes_{rule}" + ("_bf16" if wire == "bf16" else "")
        name += "_background" if trigger == "background" else ""
        arguments = ["--measure", "bytes", "--rule", rule, "--wire", wire, "--trigger", trigger]
        arguments += ["--period", str(PERIOD), "--rounds", "2" if quick else "8"]
        workers = measured(out / name, *arguments, before=before or ())
        sent = formula(rule, workers, is_common=trigger == "fixed")
        found.append(row(name, sent, workers, has_own_network=before is not None))
        print_row(found[-1])
    return found


def row(name: str, sent: int, workers: dict[str, dict[str, Any]], *, has_own_network: bool) -> Row:
    """What the workers of one launch counted, per step; ``sent``: by the formula, in all steps."""
    first = workers["w0"]
    steps = first["steps"]
    ours = sum(one["group"] + one["weights"] for one in workers.values()) / steps
    theirs = sent / steps
    note = f"{WORKERS} workers; by TCP_INFO"
    if has_own_network:
        note += f"; {first['loopback'] / steps:,.0f} on a loopback of their own"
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


def formula(rule: str, workers: dict[str, dict[str, Any]], *, is_common: bool) -> int:
    """Payload of all workers together in the window; ``is_common``: each has noted everybody's."""
    first = workers["w0"]
    if rule == "allreduce":
        return 2 * (WORKERS - 1) * 4 * first["numbers"] * first["steps"]
    return sum(sum(one["formula"].values()) for one in ([first] if is_common else workers.values()))
