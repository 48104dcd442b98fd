"""Registered claims and pass criteria for Shallue et al. 2019.

The thresholds of P1-P11 were fixed before the implementation. P1r and P2r repeat P1 and P2 in the
narrower search ranges from which those thresholds came. C1-C8 are the paper's claims, with our
criteria; C9 is discussed but not tested. Q claims are smoke tests for ``--quick``.
"""

from __future__ import annotations

from shoal.reproduce.result import ClaimSpec

SGD_SHRINKS_BETWEEN = (15.0, 16.5)
SGD_PLATEAU_ABOVE = 0.95
SGD_CRITICAL_BETWEEN = (500.0, 1300.0)
MOMENTUM_SMALL_BETWEEN = (0.9, 1.02)
MOMENTUM_LARGE_BELOW = 0.06
MOMENTUM_CRITICAL_RATIO_ABOVE = 20.0
SMALL_SLOPE_BELOW = -0.7
LARGE_SLOPE_ABOVE = -0.3
SMALL_BATCHES_WITHIN = 1.6
LEAST_RATIO_AT_MOST = 0.6
LEAST_BATCH_AT_LEAST = 2.0
SAMPLES_WITHIN = 2.0
CRITICAL_RATIO_AT_LEAST = 1.5
RATE_RISES_ABOVE = 4.0
BELOW_LINEAR_ABOVE = 4.0
PLATEAU_RATE_WITHIN = 2.0
PLATEAU_STEPS_WITHIN = 1.25
BORDERS_WITHIN = 2.0
REDERIVED_WITHIN = 1e-6
WORKLOADS_NEEDED = 4
SHARE_TREND = 0.7
TEST_TOLERANCE_SD = 2.0

P1 = ClaimSpec(
    id="P1",
    claim="SGD scales perfectly at small batches and not at all at large ones.",
    criterion=(
        "noisy quadratic, every learning rate below the stability limit: S(4)/S(64) in 15..16.5; "
        "S(2^20)/S(2^14) > 0.95; B_crit of least squares on ln S in 500..1300"
    ),
)
P2 = ClaimSpec(
    id="P2",
    claim="Momentum does nothing at small batches and carries perfect scaling much further.",
    criterion=(
        "noisy quadratic, 1 - m from 1e-5 to 1: S(momentum)/S(SGD) in 0.9..1.02 for every B <= 64 and "
        "< 0.06 at 2^18; ratio of the fitted B_crit > 20"
    ),
)
P1R = ClaimSpec(
    id="P1r",
    claim=P1.claim,
    criterion="as P1, learning rates to 95 % of the stability limit, as on the reference's grid",
)
P2R = ClaimSpec(
    id="P2r",
    claim=P2.claim,
    criterion="as P2, 1 - m from 0.01 to 1, the range searched on digits",
)
QUADRATIC = (P1, P2, P1R, P2R)

_DIGITS = "digits, geometric mean of the repeated searches"

P3 = ClaimSpec(
    id="P3",
    claim="On real data SGD scales nearly perfectly first and hardly at all in the end.",
    criterion=(
        f"{_DIGITS}, SGD: mean slope of log S over log B below -0.7 from B = 1 to 16, above -0.3 from 64 "
        "to the largest B at which every search reached the goal"
    ),
)
P4 = ClaimSpec(
    id="P4",
    claim="With small batches momentum and plain SGD take the same steps.",
    criterion=f"{_DIGITS}: S of heavy ball and of SGD within a factor 1.6 at B = 1, 2 and 4",
)
P5 = ClaimSpec(
    id="P5",
    claim="Momentum reaches fewer steps, at larger batches.",
    criterion=(
        f"{_DIGITS}: min S(heavy ball) <= 0.6 min S(SGD), reached at a B at least 2 times larger"
    ),
)
P6 = ClaimSpec(
    id="P6",
    claim="Momentum leaves the samples needed as they are and moves the critical batch.",
    criterion=(
        "digits, fitted curves of SGD and heavy ball, both usable: E_min within a factor 2; B_crit(heavy "
        "ball) >= 1.5 B_crit(SGD)"
    ),
)
P7 = ClaimSpec(
    id="P7",
    claim="The best effective learning rate rises with the batch, but less than linearly, then stays.",
    criterion=(
        "digits, SGD, geometric mean of the five best trials per B; plateau: S within 1.25 of the least: "
        "from B = 1 to the first batch of the plateau it rises by > 4 and is > 4 times below the linear "
        "rule; largest / smallest on the plateau <= 2"
    ),
)
P8 = ClaimSpec(
    id="P8",
    claim="Another goal moves the curve up or down and leaves the regimes where they are.",
    criterion=(
        "digits, goals 0.17, 0.15 and 0.13 of validation cross entropy: for SGD and heavy ball the fitted "
        "B_crit of the three goals lie within a factor 2, and S rises with the difficulty at every B"
    ),
)
P9 = ClaimSpec(
    id="P9",
    claim=(
        "Under a step budget larger batches are no worse; under a sample budget, smaller ones beyond "
        "perfect scaling."
    ),
    criterion=(
        "digits, heavy ball, all trials to 1,000 steps: best validation cross entropy never rises from one B "
        "to the next at 100, 300 and 1,000 steps, and from the fitted B_ps on never falls at 4,000 and 8,000 "
        "samples; tolerance 1 sd of the repeats, pooled"
    ),
)
P10 = ClaimSpec(
    id="P10",
    claim="The best settings lie inside what was searched.",
    criterion=(
        "digits, SGD and heavy ball: no parameter at a boundary (median of the five best outside 0.1..0.9) "
        "at any B, at once or after one recentring and new runs"
    ),
)
P11 = ClaimSpec(
    id="P11",
    claim="Every analysed number follows from the stored measurements alone.",
    criterion=(
        "S, its grid point before, winner and best settings of every search, fits and budgets, derived again "
        "from the raw rows by code that imports nothing of shoal: equal, fits within 1e-6 of the likelihood"
    ),
)
DIGITS = (P3, P4, P5, P6, P7, P8, P9, P10, P11)

C1 = ClaimSpec(
    id="C1",
    claim="Every workload shows perfect scaling, diminishing returns and a plateau, for every goal.",
    criterion=(
        "every curve of every study that was run, every goal, and digits by training cross entropy: fitted "
        "B_crit usable (a batch above it, one below a quarter of it) and the form not refuted at 1 % by "
        "the repeats"
    ),
)
C2 = ClaimSpec(
    id="C2",
    claim="Where scaling ends differs between workloads.",
    criterion=(
        "at least 4 workloads with a usable fit of one optimizer: the 95 % intervals of the largest and the "
        "smallest B_crit do not overlap, and they differ by more than a factor 2"
    ),
)
C3 = ClaimSpec(
    id="C3",
    claim="Momentum and Nesterov equal SGD at small batches and scale further.",
    criterion=(
        f"{_DIGITS}, heavy ball and Nesterov each: S within a factor 1.6 of SGD at B = 1, 2 and 4; fitted "
        "B_crit >= 1.5 times that of SGD"
    ),
)
C4 = ClaimSpec(
    id="C4",
    claim="The best effective learning rate follows neither the linear nor the square-root rule.",
    criterion=(
        "digits, exponent of the winners' effective learning rate over the whole range of B: above 0, its "
        "95 % interval below 1 for SGD, heavy ball and Nesterov, and away from 1/2 for at least one of them"
    ),
)
C5 = ClaimSpec(
    id="C5",
    claim="Tuned, larger batches do not worsen the error on data not trained on.",
    criterion=(
        "digits, heavy ball, all trials to 1,000 steps, test cross entropy where validation was best: at no "
        "B >= 16 more than 2 sd (pooled over repeats) above the mean at the smallest such B"
    ),
)
C6 = ClaimSpec(
    id="C6",
    claim="A step budget favours large batches, an epoch budget small ones.",
    criterion="as P9",
)
C7 = ClaimSpec(
    id="C7",
    claim="A step budget widens the region of good settings as B grows, a sample budget narrows it.",
    criterion=(
        "digits, heavy ball, all trials to 1,000 steps: rank correlation over B of the share of draws that "
        "reached 0.17: at least 0.7 within 300 steps, at most -0.7 within 8,000 samples from B = 8 on"
    ),
)
C8 = ClaimSpec(
    id="C8",
    claim="Data size hardly moves the useful batch; narrower nets use batches at least as large.",
    criterion=(
        "Fashion-MNIST, fully connected nets, SGD: fitted B_crit on a quarter of the data within a factor 2 "
        "of that on all; B_crit of widths 64x3 at least that of 256x3. Nothing is tested on Transformers"
    ),
)
PAPER = (C1, C2, C3, C4, C5, C6, C7, C8)

MAIN_STUDY = (P3, P4, P5, P6, P7, P8, P10, C3, C4)
BUDGET_STUDY = (P9, P11, C1, C5, C6, C7)
LONG = (C2, C8)

C9_ARGUED = (
    "C9 (earlier reports of a generalization gap came from learning-rate heuristics, budgets, "
    "missing regularization or goals) concerns other authors' experiments and is not tested. "
    "Related evidence: large batches look worse under a sample budget but not under a step "
    "budget (P9), the best learning rate follows no simple rule (C4), and test error does not "
    "rise when each batch size is tuned (C5)."
)


def _smoke(statement: ClaimSpec, criterion: str) -> ClaimSpec:
    return ClaimSpec(
        id=statement.id.replace("P", "Q"),
        claim=f"Smoke test of {statement.id}, too small to establish it: {statement.claim}",
        criterion=criterion,
    )


Q3 = _smoke(
    P3,
    "digits, one search of 20 trials per point, SGD: mean slope of log S over log B below -0.7 from B = 2 to "
    "16, above -0.3 from 64 to 256",
)
Q5 = _smoke(
    P5, "digits, one search of 20 trials per point, B = 2..256: min S(heavy ball) <= 0.6 min S(SGD)"
)
