"""``undone.py FIX,... TOOL ARGUMENTS`` runs a tool in a worker that lacks some guarantees of ``--adapt``."""

import runpy
import sys
from unittest.mock import patch


def forget_attributes():
    from shoal.trainers.attributes import Attributes

    scan = Attributes.scan

    def scan_without_tool(attributes):
        return {key: value for key, value in scan(attributes).items() if "errors" not in str(key)}

    patch.object(Attributes, "scan", scan_without_tool).start()


def keep_own_directory():
    name = "shoal.frameworks.output_directory.OutputDirectories.follow"
    patch(name, lambda *_: False).start()


def show_existing_output():
    from shoal.launcher.worker.first_view import FirstView
    from shoal.launcher.worker.worker_main import on_setup_end

    for end in [each for each in on_setup_end if each.__qualname__ == FirstView.end.__qualname__]:
        on_setup_end.remove(end)
        end()


if __name__ == "__main__":
    _, fixes, *sys.argv = sys.argv
    for fix in fixes.split(","):
        globals()[fix]()
    runpy.run_path(sys.argv[0], run_name="__main__")
