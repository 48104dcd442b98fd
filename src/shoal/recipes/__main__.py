"""The worker script of ``shoal run RECIPE``."""

import os
import sys
from pathlib import Path

from shoal.recipes.config import match_checkpoint, parse_command
from shoal.recipes.training import open_workload, train

if __name__ == "__main__":
    sys.path[0] = os.getcwd()  # This package's modules must not shadow the user's.

    recipe = parse_command(sys.argv[1], sys.argv[2:])
    if run_dir := os.environ.get("SHOAL_RUN_DIR"):
        recipe = match_checkpoint(recipe, Path(run_dir))
    with open_workload(recipe) as workload:
        train(recipe, workload, workload.build(recipe.settings.get("seed", 0)))
