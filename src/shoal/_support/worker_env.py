"""What the launcher tells a worker through environment variables.

``build_environment`` in :mod:`shoal.launcher.worker_group` writes the variables, and everything else reads
them through :data:`worker_env`. Scripts read some of them too, so their names do not change.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping
from pathlib import Path

from shoal.errors import UsageError

CONTROL_VARIABLE = "SHOAL_CONTROL"
TOKEN_VARIABLE = "SHOAL_TOKEN"
TOKEN_FILE_VARIABLE = "SHOAL_TOKEN_FILE"
WORKER_VARIABLE = "SHOAL_WORKER"
ADVERTISE_VARIABLE = "SHOAL_ADVERTISE"
PATIENCE_VARIABLE = "SHOAL_PATIENCE_SECONDS"
SUPERVISOR_FILE_VARIABLE = "SHOAL_SUPERVISOR_FILE"
LEASE_VARIABLE = "SHOAL_LEASE"
RUN_DIR_VARIABLE = "SHOAL_RUN_DIR"
BUCKET_URL_VARIABLE = "SHOAL_BUCKET_URL"
BUCKET_SOCKET_VARIABLE = "SHOAL_BUCKET_SOCKET"
RESUME_VARIABLE = "SHOAL_RESUME"
RUN_FILES_VARIABLE = "SHOAL_RUN_FILES"
CHECKPOINT_SECONDS_VARIABLE = "SHOAL_CHECKPOINT_SECONDS"
GROUP_VARIABLE = "SHOAL_GROUP"
REPLICA_SIZE_VARIABLE = "SHOAL_REPLICA_SIZE"
OVERRIDES_VARIABLE = "SHOAL_OVERRIDES"
START_SEED_VARIABLE = "SHOAL_START_SEED"
ADAPT_VARIABLE = "SHOAL_ADAPT"
FIRST_SIZE_VARIABLE = "SHOAL_FIRST_SIZE"
COMMAND_VARIABLE = "SHOAL_USER_COMMAND"
RESUME_ARGUMENTS_VARIABLE = "SHOAL_ADDS_ARGUMENTS"

COMMON_VARIABLES = (START_SEED_VARIABLE, ADAPT_VARIABLE, RESUME_ARGUMENTS_VARIABLE)
"""These are equal for all workers of a fork server, so its imports may read them."""

NEEDS_LAUNCHER = "applies only under `shoal run`"
"""In the error for an adapter's option. By that, ``shoal check`` knows that torchrun is no reference."""


@functools.cache  # A long run can outlast a temporary file.
def _read_token(path: Path) -> str:
    return path.read_text()


class WorkerEnvironment:
    """The launcher's variables, with their types. Without a launcher, all properties are empty.

    Each property reads its own variable when it is used. A fork gets its variables after its imports, and a
    fork server stops importing at the first read of one that differs between its forks.

    Args:
        variables: Another process's environment. By default this is ``os.environ``.
    """

    def __init__(self, variables: Mapping[str, str] | None = None) -> None:
        self._given = variables

    @property
    def _variables(self) -> Mapping[str, str]:
        return os.environ if self._given is None else self._given

    # The supervisor

    @property
    def is_launched(self) -> bool:
        """Whether ``shoal run`` started this process."""
        return CONTROL_VARIABLE in self._variables

    @property
    def control_address(self) -> str:
        """Where the supervisor was when this worker started."""
        return self._variables.get(CONTROL_VARIABLE, "")

    @property
    def token(self) -> str:
        """The run's secret. A worker has it in a file, because scripts log their environment."""
        if path := self._read_path(TOKEN_FILE_VARIABLE):
            return _read_token(path)
        return self._variables.get(TOKEN_VARIABLE, "")

    @property
    def name(self) -> str:
        """This worker's name, which no other worker of the run ever has."""
        return self._variables.get(WORKER_VARIABLE, "")

    def check_connection(self) -> None:
        """Raise ``UsageError`` unless the address, the token and the name are all set."""
        required = {
            CONTROL_VARIABLE: self.control_address,
            TOKEN_VARIABLE: self.token,
            WORKER_VARIABLE: self.name,
        }
        if missing := [name for name, value in required.items() if not value]:
            raise UsageError(
                f"Missing environment variables: {', '.join(missing)}. Start workers with `shoal run`."
            )

    @property
    def advertised_host(self) -> str:
        """The host at which peers reach this worker."""
        return self._variables.get(ADVERTISE_VARIABLE, "127.0.0.1")

    @property
    def patience_seconds(self) -> float | None:
        """How long to wait for a supervisor that does not answer."""
        text = self._variables.get(PATIENCE_VARIABLE)
        return None if text is None else float(text)

    @property
    def supervisor_file(self) -> Path | None:
        """Under a node agent, the JSON file with the present supervisor's ``address`` and ``lease``."""
        return self._read_path(SUPERVISOR_FILE_VARIABLE)

    @property
    def lease(self) -> str:
        """For a supervisor's own worker, the path of the lease under which it writes the run's files."""
        return self._variables.get(LEASE_VARIABLE, "")

    # The run's files

    @property
    def run_dir(self) -> Path | None:
        """The run directory, or for a run in a bucket this machine's copy of it."""
        return self._read_path(RUN_DIR_VARIABLE)

    def require_run_dir(self) -> Path:
        """Return :attr:`run_dir` in code that runs only under a launcher."""
        return Path(self._variables[RUN_DIR_VARIABLE])

    @property
    def bucket_url(self) -> str:
        return self._variables.get(BUCKET_URL_VARIABLE, "")

    @property
    def bucket_socket(self) -> str:
        """Where the launcher takes requests to the bucket."""
        return self._variables.get(BUCKET_SOCKET_VARIABLE, "")

    @property
    def is_resume(self) -> bool:
        """Whether the launch has ``--resume``."""
        return self._variables.get(RESUME_VARIABLE) == "1"

    @property
    def run_files(self) -> str:
        """If the run has trained before this worker's start, JSON that says which files to protect."""
        return self._variables.get(RUN_FILES_VARIABLE, "")

    @property
    def checkpoint_seconds(self) -> str | None:
        """``--checkpoint-every``, if it was given. Users may set it too, so ``shoal.init`` validates it."""
        return self._variables.get(CHECKPOINT_SECONDS_VARIABLE)

    # The run's workers

    @property
    def has_groups(self) -> bool:
        """Whether the run has ``--groups``."""
        return GROUP_VARIABLE in self._variables

    @property
    def is_sharded_run(self) -> bool:
        """Whether the run has a ``--replica-size``, even if that is 1. Only then may a model use FSDP."""
        return REPLICA_SIZE_VARIABLE in self._variables

    @property
    def replica_size(self) -> int:
        return int(self._variables.get(REPLICA_SIZE_VARIABLE, "1"))

    # The script. A study's trials get these too.

    @property
    def overrides(self) -> str:
        """``RunOverrides`` as JSON."""
        return self._variables.get(OVERRIDES_VARIABLE, "")

    @property
    def start_seed(self) -> int | None:
        """The seed of the global generators when the script starts."""
        text = self._variables.get(START_SEED_VARIABLE)
        return int(text) if text else None

    @property
    def adapted_framework(self) -> str | None:
        """The value of ``--adapt``. The overrides repeat it, but a fork server cannot read those."""
        return self._variables.get(ADAPT_VARIABLE)

    @property
    def is_adapted(self) -> bool:
        """Whether the run or the trial has ``--adapt``, or the run's script has imported an adapter."""
        return ADAPT_VARIABLE in self._variables

    @property
    def restarts_trainer(self) -> bool:
        """Whether this is a rank of an adapted run, in which all restart from the trainer's checkpoint."""
        return self.is_adapted and self.is_launched

    @property
    def first_size(self) -> int | None:
        """For such a trainer, the world size whose steps the run takes at every size."""
        text = self._variables.get(FIRST_SIZE_VARIABLE)
        return int(text) if text else None

    @property
    def user_command(self) -> str:
        """Under ``--adapt``, the user's ``RunCommand`` as JSON."""
        return self._variables.get(COMMAND_VARIABLE, "")

    @property
    def may_change_arguments(self) -> bool:
        """Whether a restart adds arguments to the script's, or fills in their placeholders."""
        return RESUME_ARGUMENTS_VARIABLE in self._variables

    def _read_path(self, name: str) -> Path | None:
        text = self._variables.get(name)
        return Path(text) if text else None


worker_env = WorkerEnvironment()
"""This process's variables."""
