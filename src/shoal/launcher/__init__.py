"""Process management for ``shoal run``. Imports neither torch nor typer.

The first machine runs a ``Supervisor``, and each machine that joins runs a ``NodeAgent``.
"""
