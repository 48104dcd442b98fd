"""``python -m tests.whole_result.preloaded FRAMEWORK OUTPUT`` runs a script under both launchers.

They and their workers are forks of this process, so the framework is imported once instead of three times.
"""

import importlib
import multiprocessing
import os
import shutil
import sys
from pathlib import Path

from tests.support import forked
from tests.whole_result.launch import Program
from tests.whole_result.records import add_recorder

SCRIPTS = {"lightning": "lightning_project.py", "transformers": "trainer_project.py"}
INPUTS = Path(__file__).with_name("scripts")
LIBRARIES = {"lightning": "lightning", "transformers": "transformers.trainer"}


def launch(command, directory):
    shutil.copytree(INPUTS, directory)
    os.chdir(directory)
    os.environ.update(add_recorder(os.environ, directory))
    module, *arguments = command
    if module == "shoal":
        forked.main(arguments)
    importlib.import_module(module).main(["--start-method=fork", "--run-path", *arguments])


def main(framework, output):
    for name in (*forked.PRELOAD, *forked.worker_main.TRAINING_MODULES, LIBRARIES[framework]):
        importlib.import_module(name)
    program = Program([SCRIPTS[framework]], INPUTS)
    commands = {
        "torchrun": program.build_torchrun_command(),
        "shoal": program.build_shoal_command(framework),
    }
    for name, command in commands.items():
        context = multiprocessing.get_context("fork")
        launcher = context.Process(target=launch, args=(command, Path(output, name)))
        launcher.start()
        launcher.join()
        if launcher.exitcode:
            sys.exit(f"{name} exited with {launcher.exitcode}.")


if __name__ == "__main__":
    main(*sys.argv[1:])
