"""The worker script of ``shoal run RECIPE``."""

import os
import sys

if __name__ == "__main__":
    sys.path[0] = os.getcwd()  # This package's modules must not shadow the user's.

    from shoal.recipes.config import parse_command
    from shoal.recipes.training import open_workload, train

    recipe = parse_command(sys.argv[1], sys.argv[2:])
    with open_workload(recipe) as workload:
        train(recipe, workload, workload.build(recipe.settings.get("seed", 0)))
