"""Derive the quasi-random points, seeds and addresses of trials.

Each search has its own scrambled low-discrepancy sequence, so batch sizes, repeats and curves are
independent. Point i does not depend on how many are drawn, so a study can be extended.

Source: quasi-random search after Bousquet et al. 2017, independent for every batch size, as in Shallue
et al. 2019; scrambling after Owen 2017 (Halton) and Matousek 1998 (Sobol), as SciPy implements them.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from shoal.errors import UsageError
from shoal.study.spec import FORMAT, StudySpec, canonical_json
from shoal.study.trials.records import CONFIRM, SearchKey, Trial

ASSUMED_B_CRIT = 64
_SEEDS = 2**63


def draw_trials(spec: StudySpec, key: SearchKey, start: int, stop: int) -> list[Trial]:
    """Draw the trials with ids in [start, stop). They are identical in every process.

    Raises:
        UsageError: The curve is unknown, or SciPy is not installed.
        ValueError: 0 <= start <= stop does not hold.
    """
    if not 0 <= start <= stop:
        raise ValueError(f"Expected 0 <= start <= stop, got start={start} and stop={stop}.")
    curve = spec.curves.get(key.curve)
    if curve is None:
        raise UsageError(
            f"Unknown curve {key.curve!r}. The study {spec.name} has {', '.join(spec.curves)}."
        )
    space = curve.space_at(key.global_batch)
    points = unit_points(spec.sampler, len(space), search_seed(spec, key), start, stop)
    units = map(tuple, points.tolist())
    return [
        _build_trial(spec, key, number, unit, curve.parameters(key.global_batch, unit))
        for number, unit in enumerate(units, start)
    ]


def draw_confirmations(spec: StudySpec, winner: Trial, start: int, stop: int) -> list[Trial]:
    """Return confirmation trials [start, stop) with the winner's parameters and fresh seeds."""
    key = replace(winner.search, repeat=CONFIRM)
    return [_build_trial(spec, key, n, winner.unit, winner.parameters) for n in range(start, stop)]


def _build_trial(
    spec: StudySpec,
    key: SearchKey,
    number: int,
    unit: tuple[float, ...],
    parameters: Mapping[str, float],
) -> Trial:
    seed = trial_seed(spec, key, number)
    digest = address(spec, key, parameters, seed)
    return Trial(search=key, id=number, unit=unit, parameters=parameters, seed=seed, address=digest)


def unit_points(
    sampler: str, dimensions: int, seed: int, start: int, stop: int
) -> NDArray[np.float64]:
    """Return scrambled Halton or Sobol points in [0, 1), shape (stop - start, dimensions)."""
    try:
        from scipy.stats import qmc
    except ImportError as error:
        raise UsageError(
            "Studies require SciPy. Install it with pip install 'shoal[study]'."
        ) from error
    generator = np.random.default_rng(seed)
    if sampler == "sobol":
        # SciPy warns unless the number of Sobol points is a power of two.
        engine = qmc.Sobol(dimensions, rng=generator)
        points = engine.random_base2(max(0, stop - 1).bit_length())[start:stop]
    else:
        points = qmc.Halton(dimensions, rng=generator).random(stop)[start:stop]
    return np.minimum(points, 1 - 2.0**-53)


def search_seed(spec: StudySpec, key: SearchKey) -> int:
    """Derive the seed of a search's scramble.

    It includes the curve name, so two curves with the same optimizer are independent.
    """
    return _hashed("scramble", *_search_facts(spec, key))


def trial_seed(spec: StudySpec, key: SearchKey, trial: int) -> int:
    """Derive the seed of a trial's weights and data order, in [0, 2**63)."""
    return _hashed("trial", *_search_facts(spec, key), trial)


def address(spec: StudySpec, key: SearchKey, parameters: Mapping[str, float], seed: int) -> str:
    """Return the SHA-256 of everything that determines a trial's learning curve.

    Equal addresses mean equal experiments, even across studies. The budget, goals, repeats and
    engine are not included.
    """
    curve = spec.curves[key.curve]
    facts = {
        "format": FORMAT,
        "workload": spec.fingerprint,
        "workload_parameters": dict(sorted(spec.workload_parameters.items())),
        "optimizer": curve.optimizer,
        "schedule": curve.schedule,
        "global_batch": key.global_batch,
        "parameters": {name: float(parameters[name]) for name in sorted(parameters)},
        "seed": seed,
        "grid": {"ratio": float(spec.grid.ratio), "stride": spec.grid.stride},
        **curve.extras,
    }
    return hashlib.sha256(canonical_json(facts).encode()).hexdigest()


def _search_facts(spec: StudySpec, key: SearchKey) -> tuple[object, ...]:
    return spec.seed, key.curve, spec.curves[key.curve].optimizer, key.repeat, key.global_batch


def _hashed(*facts: object) -> int:
    digest = hashlib.sha256(canonical_json(["shoal", FORMAT, *facts]).encode()).digest()
    return int.from_bytes(digest[:8], "big") % _SEEDS


def assumed_steps(spec: StudySpec, global_batch: int) -> int:
    """Guess S, assuming B_crit = 64 and S = T / kappa at the smallest batch size."""
    smallest = spec.global_batches[0]
    first = spec.steps / spec.budget.kappa
    fall = (1 / global_batch + 1 / ASSUMED_B_CRIT) / (1 / smallest + 1 / ASSUMED_B_CRIT)
    return max(1, round(first * fall))


def assumed_end(spec: StudySpec, steps: int) -> int:
    """Estimate the horizon of a search that reaches its hardest goal at ``steps``."""
    if spec.budget.full:
        return spec.steps
    return spec.grid.floor(min(spec.steps, max(1, math.ceil(spec.budget.kappa * steps))))
