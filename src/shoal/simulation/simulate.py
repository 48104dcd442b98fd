"""Run a simulation with the scheduler that its rule and trigger need."""

from __future__ import annotations

from shoal.simulation.background import BackgroundRun, check_background
from shoal.simulation.crew import Crew
from shoal.simulation.record import SimulatedRun
from shoal.simulation.rounds import Rounds
from shoal.simulation.server import ServerRun
from shoal.simulation.setup import Setup


def simulate(setup: Setup) -> SimulatedRun:
    """Run a simulation. On one machine, the same configuration gives bit-identical results.

    Raises:
        UsageError: The rule does not support the trigger, or the model cannot be stacked.
    """
    return run_crew(Crew(setup))


def run_crew(crew: Crew) -> SimulatedRun:
    """Like :func:`simulate`, for a new cluster that the caller wants to inspect afterwards."""
    setup = crew.setup
    rule, trigger = setup.rule, setup.trigger
    if trigger != "background":
        return Rounds(crew).run()
    check_background(rule)
    if rule.center_at == "server":
        return ServerRun(crew).run()
    return (BackgroundRun if rule.capabilities.follows_leader else Rounds)(crew).run()
