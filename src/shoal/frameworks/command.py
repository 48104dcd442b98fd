"""The user's ``shoal run`` command, and the other commands that an error suggests in its place."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import chain

from shoal._support.masking import mask_secrets
from shoal._support.worker_env import ADAPT_VARIABLE, COMMAND_VARIABLE, worker_env

# Restart mode refuses these, and cannot resume an adapter's run.
_NOT_FOR_RESTARTS = frozenset(
    {"--adapt", "--resume", "--replica-size", "--groups", "--group-by", "--rebalance"}
    | {"--global-batch", "--batch-growth", "--batch-policy", "--scaling", "--lr-factor"}
    | {"--max-steps", "--schedule", "--advice", "--sync", "--world-size"}
)


@dataclass(frozen=True, kw_only=True)
class RunCommand:
    """The user's ``shoal run`` command, from which an error builds the one that it suggests.

    Attributes:
        options: Each of shoal's options as it was typed, with its value, except ``-m``.
        program: The script or ``-m MODULE``, and its arguments.
    """

    options: Sequence[Sequence[str]] = ()
    program: Sequence[str] = ()

    def to_json(self) -> str:
        """Leave the secrets out, because scripts and trackers log their environment."""
        options = [list(map(mask_secrets, option)) for option in self.options]
        return json.dumps({"options": options, "program": mask_secrets(list(self.program))})

    @classmethod
    def from_environment(cls) -> RunCommand:
        """Return the command that the launcher gave this worker."""
        if text := worker_env.user_command:
            return cls(**json.loads(text))
        return cls(program=sys.argv)

    def format_with_adapter(self, framework: str) -> str:
        return self._format(["--adapt", framework], omitted={"--adapt"})

    def format_for_restarts(self, resume_args: str, resume_from: str) -> str:
        added = ["--resume-args", resume_args, "--resume-from", resume_from]
        return self._format(added, omitted=_NOT_FOR_RESTARTS)

    def _format(self, added: Sequence[str], omitted: Collection[str]) -> str:
        kept = [option for option in self.options if option[0].partition("=")[0] not in omitted]
        # One by one, since shoal's own `--tls-key` names a file.
        options = map(mask_secrets, [*chain(*kept), *added])
        return shlex.join(["shoal", "run", *options, *mask_secrets(self.program)])


def build_variables(framework: str | None, command: RunCommand) -> dict[str, str]:
    """Return the environment variables that make a worker or a trial adapt ``framework``, if any."""
    return {ADAPT_VARIABLE: framework, COMMAND_VARIABLE: command.to_json()} if framework else {}
