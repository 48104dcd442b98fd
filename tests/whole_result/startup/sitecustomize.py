"""Start the recorder in every process that has this directory first on its path.

Python runs only the first ``sitecustomize``, so this one runs the next.
"""

import importlib.machinery
import importlib.util
import os
import sys

HERE = os.path.dirname(os.path.abspath(__file__))


def execute(spec):
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module


others = [entry for entry in sys.path if os.path.abspath(entry) != HERE]
if following := importlib.machinery.PathFinder.find_spec("sitecustomize", others):
    execute(following)
# It is loaded by path, because a tool's own ``tests`` package may be another one.
path = os.path.join(os.path.dirname(HERE), "recorder.py")
execute(importlib.util.spec_from_file_location("whole_result_recorder", path)).install()
