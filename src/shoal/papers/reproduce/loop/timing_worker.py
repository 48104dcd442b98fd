"""A worker of ``shoal run`` that trains one seed after another to the goal and times each."""

import sys
import time
from pathlib import Path

from shoal._support.fs import write_json
from shoal.fleet.init import init
from shoal.papers.recipes.training import create_optimizer
from shoal.papers.reproduce.loop.run import has_reached_goal, load_study
from shoal.scaling import Measured


def time_seeds(directory: Path, study: Path, seeds: list[int]) -> None:
    """Follow the advice in ``directory``, and write ``times.json`` there. Evaluation is not timed."""
    spec, rule = load_study(study), Measured(directory)
    workload = spec.resolved
    model = workload.build(seeds[0])
    optimizer = create_optimizer(model, **rule.advice.optimizer)
    results: list[dict[str, float | None]] = []
    steps, seconds, start = 0, 0.0, None
    with init(model, optimizer, scaling=rule, seed=seeds[0]) as fleet:
        for batch in fleet.steps(
            workload.dataset("train"),
            max_steps=len(seeds) * spec.steps,
            local_batch=rule.advice.local_batch,
            drop_last=True,
        ):
            start = start or time.perf_counter()
            fleet.backward(workload.batch_loss(model, batch)[0])
            steps += fleet.step()
            seconds += time.perf_counter() - start
            if (is_reached := has_reached_goal(spec, model, steps)) or steps == spec.steps:
                result = {"seconds": seconds, "steps": steps}
                results.append({key: v if is_reached else None for key, v in result.items()})
                if len(results) == len(seeds):
                    fleet.stop()
                else:
                    model.load_state_dict(workload.build(seeds[len(results)]).state_dict())
                    optimizer.state.clear()
                steps, seconds = 0, 0.0
            start = time.perf_counter()
        if fleet.is_primary:
            write_json(directory / "times.json", results)


if __name__ == "__main__":
    time_seeds(Path(sys.argv[1]), Path(sys.argv[2]), [int(seed) for seed in sys.argv[3:]])
