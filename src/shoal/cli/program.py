"""Find the script, module or recipe that a command line names."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from shoal.cli.options import check_framework
from shoal.errors import UsageError
from shoal.launcher.worker.module_main import find_module_file


@dataclass(frozen=True, kw_only=True)
class TrainingProgram:
    """What the workers run. The fields are those of ``LaunchConfig``."""

    train_script: Path
    module: str | None
    runner: Path | None
    arguments: tuple[str, ...]

    @property
    def words(self) -> list[str]:
        """The end of its ``shoal run`` command."""
        target = ["-m", self.module] if self.module else [str(self.train_script)]
        return [*target, *self.arguments]


def find_program(
    target: Path,
    arguments: list[str] | None,
    *,
    is_module: bool,
    data: Path | None = None,
    smoke: bool = False,
    adapt: str | None = None,
) -> TrainingProgram:
    """Find the script, module or recipe that the command line names, and check a recipe's arguments."""
    module = str(target) if is_module else None
    script = find_module_file(module) if module else target
    if script is None:
        raise UsageError(
            f"-m {module}: no such module. Run from the directory that holds the package, or "
            "install it. A package needs a __main__.py."
        )
    if re.fullmatch(r"python[\d.]*|torchrun", script.name):
        raise UsageError(f"Omit {script}. The script's name follows shoal's options.")
    for_recipe = [f"--data={data}"] if data else []
    for_recipe += ["--smoke"] if smoke else []
    all_arguments = (*(arguments or ()), *for_recipe)
    runner = None
    check_framework(adapt)
    if adapt and _is_recipe(script):
        raise UsageError(
            f"--adapt needs a script or a module, and {script} is neither. For a module, add -m."
        )
    if _is_recipe(script):
        from shoal.papers.recipes.config import WORKER_SCRIPT, parse_command

        parse_command(str(script), all_arguments)
        runner = WORKER_SCRIPT
    elif for_recipe:
        raise UsageError(
            "--data and --smoke are for recipes. Put a script's options after its name."
        )
    return TrainingProgram(
        train_script=script, module=module, runner=runner, arguments=all_arguments
    )


def _is_recipe(target: Path) -> bool:
    """Return whether the argument is a recipe's file, or a bare name that no file has."""
    return target.suffix == ".toml" or (str(target) == target.stem and not target.is_file())
