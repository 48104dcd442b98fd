"""Run TRL's ``sft`` from its last whole checkpoint in ``out``. It cannot look for one that may not exist."""

import runpy
import sys
from pathlib import Path

steps = [int(path.parent.name.split("-")[1]) for path in Path("out").glob("*/trainer_state.json")]
if steps:
    sys.argv.append(f"--resume_from_checkpoint=out/checkpoint-{max(steps)}")
runpy.run_module("trl.scripts.sft", run_name="__main__")
