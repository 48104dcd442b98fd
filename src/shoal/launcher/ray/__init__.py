"""Place processes on a Ray cluster. Each runs as the child of an actor that holds its resources."""

from importlib.util import find_spec

from shoal.errors import UsageError

if find_spec("ray") is None:
    raise UsageError("--ray needs Ray. On Python 3.14 or earlier, run `pip install 'shoal[ray]'`.")
