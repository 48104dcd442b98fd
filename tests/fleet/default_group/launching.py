"""Start two ranks with torchrun's variables, or a script under ``shoal run``."""

from tests.support import forked
from tests.support.processes import WorkerProcesses, reserve_port


def run_ranks(directory, function, *arguments):
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port())}
    with WorkerProcesses(directory, {**address, "WORLD_SIZE": "2"}) as herd:
        children = [herd.start(function, rank, *arguments) for rank in range(2)]
        return [child.result(200) for child in children]


def launch(directory, *arguments):
    """Run ``shoal run``, and return its exit code and output."""
    options = ["run", "--no-report", "--run-dir", str(directory / "run"), *map(str, arguments)]
    with WorkerProcesses(directory) as herd:
        code = herd.start(forked.main, options, name="launcher").wait(200)
    return code, (directory / "launcher.log").read_text()
