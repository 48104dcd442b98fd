"""The worker script of ``shoal run RECIPE``."""

import os
import sys

from shoal._support.worker_env import worker_env
from shoal.papers.recipes.config import match_checkpoint, parse_command
from shoal.papers.recipes.training import open_workload, train

if __name__ == "__main__":
    sys.path[0] = os.getcwd()  # This package's modules must not shadow the user's.

    recipe = parse_command(sys.argv[1], sys.argv[2:])
    if run_dir := worker_env.run_dir:
        recipe = match_checkpoint(recipe, run_dir)
    with open_workload(recipe) as workload:
        train(recipe, workload, workload.build(recipe.settings.get("seed", 0)))
