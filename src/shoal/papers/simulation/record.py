"""The results of a simulated run. Field names are the keys of ``result.json``."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

from shoal.study.network import LINKS
from shoal.sync.traffic import TrafficLog

SIMULATED = "simulated: virtual workers in one process, on a clock that no hardware drives"


@dataclass(kw_only=True)
class SimulatedWorkerRecord:
    """One worker's history. Times are virtual seconds.

    Attributes:
        left: None while the worker is active.
        how: ``there``, ``left`` or ``killed``.
        waiting: Time blocked on peers or busy links.
        exchanging: Time blocked on its own transfers.
    """

    worker: int
    joined: float = 0.0
    left: float | None = None
    how: str = "there"
    group: int = 0
    slowdown: float = 1.0
    faults: tuple[str, ...] = ()
    steps: int = 0
    computing: float = 0.0
    waiting: float = 0.0
    exchanging: float = 0.0

    @property
    def idle_share(self) -> float:
        """Fraction of time not spent computing, or NaN if no time has passed."""
        total = self.computing + self.waiting + self.exchanging
        return (self.waiting + self.exchanging) / total if total else math.nan


@dataclass(frozen=True, kw_only=True)
class SimulatedEvaluation:
    """Scores by model and metric, with the cluster's totals at the time."""

    samples: int
    virtual_seconds: float
    bytes: int
    steps: int
    scores: Mapping[str, Mapping[str, float]]


@dataclass(frozen=True, kw_only=True)
class CostToTarget:
    """The totals at which a model first met the target, or None if it did not."""

    samples: int | None = None
    virtual_seconds: float | None = None
    bytes: int | None = None


@dataclass(kw_only=True)
class SimulatedRun:
    """The result of a simulation.

    Attributes:
        engine: ``loop``, ``layers`` or ``vmap``.
        has_leader: Whether the rule outputs a leader.
        workers: All workers, including those that left.
        events: JSON objects with ``kind`` and ``virtual_seconds``.
        lost_rounds: Rounds aborted by a kill.
        payload_bytes: Bytes per link class, as recorded by the rule.
        counted_bytes: Bytes per link class, summed over simulated messages.
        formula_bytes: Total bytes according to the cost model's formulas.
        drawn, used, discarded, pending: Sample counts.
        target: (metric, value), or None.
        ended: ``finished``, ``diverged`` or ``nobody left``.
        snapshot_ages: Seconds between publishing and applying each background snapshot.
        snapshot_lags: Steps that the leader took in that time.
        late_pulls: Rounds at which the previous fetch was still running.
        notes: Warnings about the result.
    """

    settings: Mapping[str, object]
    engine: str
    has_leader: bool = True
    workers: list[SimulatedWorkerRecord] = field(default_factory=list[SimulatedWorkerRecord])
    evaluations: list[SimulatedEvaluation] = field(default_factory=list[SimulatedEvaluation])
    events: list[dict[str, object]] = field(default_factory=list[dict[str, object]])
    rounds: int = 0
    lost_rounds: int = 0
    payload_bytes: dict[str, int] = field(default_factory=lambda: dict.fromkeys(LINKS, 0))
    counted_bytes: dict[str, int] = field(default_factory=lambda: dict.fromkeys(LINKS, 0))
    formula_bytes: int = 0
    messages: dict[str, int] = field(default_factory=lambda: dict.fromkeys(LINKS, 0))
    drawn: int = 0
    used: int = 0
    discarded: int = 0
    pending: int = 0
    virtual_seconds: float = 0.0
    target: tuple[str, float] | None = None
    reached: dict[str, CostToTarget] = field(default_factory=dict[str, CostToTarget])
    ended: str = "finished"
    snapshot_ages: list[float] = field(default_factory=list[float])
    snapshot_lags: list[int] = field(default_factory=list[int])
    late_pulls: int = 0
    notes: list[str] = field(default_factory=list[str])

    def take_payload(self, traffic: TrafficLog) -> None:
        """Add the payload counters of ``traffic`` to the record and reset them."""
        for name, size in traffic.payload_bytes.items():
            self.payload_bytes[name] += size
            traffic.payload_bytes[name] = 0

    @property
    def steps(self) -> int:
        """Optimizer steps summed over workers."""
        return sum(worker.steps for worker in self.workers)

    @property
    def waiting_share(self) -> float:
        """Fraction of worker time blocked on peers or busy links."""
        return self._share("waiting")

    @property
    def exchange_share(self) -> float:
        """Fraction of worker time blocked on transfers."""
        return self._share("exchanging")

    @property
    def idle_share(self) -> float:
        """Fraction of worker time not spent computing."""
        return self.waiting_share + self.exchange_share

    def add_evaluation(self, evaluation: SimulatedEvaluation) -> None:
        """Record an evaluation and the models that first met the target in it."""
        self.evaluations.append(evaluation)
        if self.target is None:
            return
        metric, value = self.target
        for model, scores in evaluation.scores.items():
            known = self.reached.setdefault(model, CostToTarget())
            if known.samples is None and scores[metric] <= value:
                self.reached[model] = CostToTarget(
                    samples=evaluation.samples,
                    virtual_seconds=evaluation.virtual_seconds,
                    bytes=evaluation.bytes,
                )

    def to_dict(self) -> dict[str, object]:
        """Convert to JSON values. Non-finite numbers become None."""
        result = asdict(self) | {
            "simulated": SIMULATED,
            "steps": self.steps,
            "idle_share": self.idle_share,
            "waiting_share": self.waiting_share,
            "exchange_share": self.exchange_share,
        }
        for row, worker in zip(result["workers"], self.workers, strict=True):
            row["idle_share"] = worker.idle_share
        return json.loads(json.dumps(result), parse_constant=lambda _: None)

    def _share(self, what: str) -> float:
        total = sum(w.computing + w.waiting + w.exchanging for w in self.workers)
        return sum(getattr(w, what) for w in self.workers) / total if total else math.nan
