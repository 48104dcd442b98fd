"""A training script as the workload of a study."""

from __future__ import annotations

import ast
import hashlib
import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from shoal._support.config import ConfigTable, check_size
from shoal._support.masking import mask_secrets, unmask_secrets
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.launcher.worker import module_main
from shoal.scaling.measured import interpolate_lr
from shoal.study.trainer_arguments import RateArguments

_COUNTS = ("max_steps", "local_batch", "micro_batch", "gradient_bytes")


@dataclass(frozen=True)
class ScriptCommand:
    """What a study or ``shoal advise`` runs. The fields are those of :class:`StudiedScript`."""

    path: str
    arguments: tuple[str, ...] = ()
    is_module: bool = False
    adapt: str | None = None
    directory: Path = field(default_factory=Path.cwd)

    @classmethod
    def parse(
        cls, target: Path, arguments: Sequence[str], *, is_module: bool, adapt: str | None
    ) -> ScriptCommand:
        """Take a command line's values, whose paths are relative to the working directory."""
        path = str(target) if is_module else os.path.relpath(target)
        return cls(path, tuple(arguments), is_module, adapt)

    @property
    def name(self) -> str:
        """The default name of its study or advice."""
        return self.path if self.is_module else Path(self.path).stem

    @property
    def options(self) -> list[str]:
        """Those of a shoal command that stand directly before ``path``."""
        return [*(["--adapt", self.adapt] if self.adapt else []), *(["-m"] * self.is_module)]

    @property
    def words(self) -> list[str]:
        """The end of a ``shoal run`` command, without secrets."""
        return [*self.options, self.path, *mask_secrets(self.arguments)]

    @property
    def worker_command(self) -> tuple[str, ...]:
        """The file that a worker runs, and its arguments."""
        runner = [module_main.__file__] if self.is_module else []
        return (*runner, self.path, *self.arguments)

    def with_secrets(self) -> ScriptCommand:
        """Return the command to run, of a study that has stored it without its secrets."""
        return replace(self, arguments=unmask_secrets(self.arguments))

    def has_arguments_of(self, other: ScriptCommand) -> bool:
        """Return whether the arguments are equal, apart from secrets."""
        return mask_secrets(self.arguments) == mask_secrets(other.arguments)

    def find_file(self) -> Path:
        """Return the script's file, or the module's. Raise ``UsageError`` if there is no such module."""
        if not self.is_module:
            return check_size(self.directory / self.path)
        if (file := module_main.find_module_file(self.path, self.directory)) is None:
            raise UsageError(
                f"-m {self.path}: no such module in {self.directory} or among the installed ones. "
                "Correct its name, or install it. A package needs a __main__.py."
            )
        return file

    def has_program_of(self, other: ScriptCommand) -> bool:
        """Return whether both start the same code in the same way, with whatever arguments."""
        if self.options != other.options:
            return False
        if self.is_module:
            return self.path == other.path
        return self.find_file().resolve() == other.find_file().resolve()


@dataclass(frozen=True, kw_only=True)
class StudiedScript:
    """A script's command, and what its pilot found. A study stores it as ``workload_parameters``.

    Attributes:
        directory: The working directory, to which ``path`` and ``files`` are relative.
        path: The script, or with ``is_module`` the name that ``-m`` takes.
        adapt: The value of ``--adapt``.
        files: The user's modules that the script imports.
        max_steps: The most steps of a trial.
        samples: The size of the training set, or None for a stream.
        schedule: The JSON of the script's ``RecordedSchedule``. Without one, as in the studies of
            version 0.3, the script's own schedulers plan for ``max_steps``.
        lengths: Ascending global batches, each with the steps that ``schedule`` spans there.
        rate_arguments: Those of a Hugging Face trainer, if trials set its rates through them.
    """

    directory: Path
    path: str
    arguments: tuple[str, ...]
    files: tuple[str, ...]
    max_steps: int
    samples: int | None
    local_batch: int
    micro_batch: int
    gradient_bytes: int
    schedule: str | None = None
    lengths: tuple[tuple[int, int], ...] = ()
    is_module: bool = False
    adapt: str | None = None
    rate_arguments: RateArguments | None = None

    @classmethod
    def from_parameters(
        cls, path: str, values: Mapping[str, Any], base: Path | None
    ) -> StudiedScript:
        """Invert :meth:`to_parameters`."""
        if not values:
            raise UsageError(
                f"The workload {path} names no function. Write {path}:FUNCTION, or study the whole "
                f"script with `shoal study run {path} --goal 'loss<VALUE'`."
            )
        table = ConfigTable(values, "workload_parameters")
        lengths = table.table("lengths")
        rates = table.table("rate_arguments")
        return cls(
            rate_arguments=RateArguments.from_table(rates) if "rate_arguments" in table else None,
            schedule=table.get("schedule", str),
            lengths=tuple(sorted((int(batch), lengths.require(batch, int)) for batch in lengths)),
            directory=(base or Path()).resolve(),
            path=path,
            arguments=tuple(table.list_of("arguments", str)),
            files=tuple(table.list_of("files", str)),
            samples=table.get("samples", int),
            is_module=table.get("is_module", bool, False),
            adapt=RunOverrides(adapt=table.get("adapt", str)).adapt,
            **{key: table.require(key, int) for key in _COUNTS},
        )

    def to_parameters(self) -> dict[str, object]:
        """Convert to values that JSON and TOML can hold."""
        return {
            "arguments": list(self.arguments),
            "files": list(self.files),
            **({"samples": self.samples} if self.samples else {}),
            **{key: getattr(self, key) for key in _COUNTS},
            **({"schedule": self.schedule} if self.schedule else {}),
            **({"lengths": {str(b): steps for b, steps in self.lengths}} if self.lengths else {}),
            **({"is_module": True} if self.is_module else {}),
            **({"adapt": self.adapt} if self.adapt else {}),
            **({"rate_arguments": asdict(self.rate_arguments)} if self.rate_arguments else {}),
        }

    @property
    def command(self) -> ScriptCommand:
        return ScriptCommand(
            self.path, self.arguments, self.is_module, self.adapt, directory=self.directory
        )

    def count_schedule_steps(self, global_batch: int) -> int:
        """Interpolate ``lengths``. Below them the samples stay the same, and above them the steps."""
        if not self.lengths:
            return self.max_steps
        batches, speeds = zip(*((batch, 1 / steps) for batch, steps in self.lengths), strict=True)
        return min(round(1 / interpolate_lr(batches, speeds, global_batch)), self.max_steps)

    def build_overrides(self, global_batch: int, lr_factor: float) -> RunOverrides:
        """Return the settings that trials and advised runs share."""
        return RunOverrides(
            global_batch=global_batch,
            lr_factor=lr_factor,
            max_steps=self.max_steps,
            schedule=json.loads(self.schedule) if self.schedule else None,
            schedule_steps=self.count_schedule_steps(global_batch) if self.schedule else None,
            adapt=self.adapt,
        )

    def fingerprint(self) -> str:
        """Hash ``-m``, ``--adapt``, and the code of the script and its modules without comments and layout."""
        files = [self.command.find_file(), *(self.directory / name for name in self.files)]
        return fingerprint_files(files, self.command.options)


def fingerprint_files(paths: list[Path], options: Sequence[str] = ()) -> str:
    """Hash the code of Python files, or raise ``UsageError`` if one is missing or invalid."""
    digest = hashlib.sha256(" ".join(options).encode())
    for path in paths:
        try:
            digest.update(ast.unparse(ast.parse(path.read_bytes(), str(path))).encode())
        except (OSError, SyntaxError, ValueError) as error:
            raise UsageError(f"Cannot read the script {path}: {error}.") from error
    return f"script:{digest.hexdigest()}"
