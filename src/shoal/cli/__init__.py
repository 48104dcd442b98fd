"""The ``shoal`` command, with one module per subcommand.

Exit codes: 0 success, 2 usage error, 3 unreliable result, 75 stopped and resumable, 1 any other
failure.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING, Any

from shoal._support.console import echo
from shoal._support.masking import hiding_in_output
from shoal._support.processes import release_descriptors
from shoal.errors import ShoalError, UsageError

if TYPE_CHECKING:
    import typer

SUBCOMMANDS = (
    "run",
    "check",
    "status",
    "resize",
    "release",
    "recipes",
    "study",
    "advise",
    "simulate",
    "reproduce",
    "report",
    "doctor",
)
_EXTRA_OF_PACKAGE = {
    "scipy": "study",
    "duckdb": "study",
    "matplotlib": "report",
    "jinja2": "report",
    "sklearn": "examples",
}


def application(names: Sequence[str] = SUBCOMMANDS) -> typer.Typer:
    """Build the Typer application. It imports only the subcommands ``names``."""
    import typer

    from shoal.cli.help import HELP_OPTIONS

    app = typer.Typer(
        name="shoal",
        help="Elastic data-parallel training for PyTorch.",
        no_args_is_help=True,
        add_completion=False,
        context_settings={"help_option_names": HELP_OPTIONS},
        pretty_exceptions_enable=False,
    )

    @app.callback()
    def _shoal(
        version: bool = typer.Option(
            False,
            "--version",
            help="Show the version and exit.",
            is_eager=True,
            callback=_print_version,
        ),
    ) -> None:
        """Elastic data-parallel training for PyTorch."""

    for name in names:
        module = importlib.import_module(f"shoal.cli.{name}")
        if hasattr(module, "register"):  # for subcommands, or its own way of parsing
            module.register(app)
        else:
            app.command(name)(getattr(module, name))
    return app


@cache
def build_command(names: tuple[str, ...] = SUBCOMMANDS) -> Any:
    """Build the parser and the help of the subcommands ``names``."""
    import typer

    from shoal.cli.help import prepare_help

    command = typer.main.get_command(application(names))
    prepare_help(command)
    return command


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code. ``arguments`` defaults to ``sys.argv[1:]``."""
    argv = list(sys.argv[1:] if arguments is None else arguments)
    with hiding_in_output(argv):
        return _run_command(argv)


def _run_command(argv: list[str]) -> int:
    import typer

    # Only the general help and the suggestions for a mistyped command need all of them.
    chosen = tuple(name for name in argv[:1] if name in SUBCOMMANDS)
    command = build_command(chosen or SUBCOMMANDS)
    called = " ".join(["shoal", *chosen])
    try:
        result = command.main(args=argv, prog_name="shoal", standalone_mode=False)
        _flush()
    except ShoalError as error:
        _print_error(f"shoal: {error}")
        return error.exit_code
    except OSError as error:
        text = error.strerror or str(error)
        location = f"{error.filename}: " if error.filename is not None else ""
        _print_error(f"{called}: {location}{text}")
        return 1
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if (extra := _EXTRA_OF_PACKAGE.get(package)) is None:
            raise
        _print_error(f"{called} needs {package}. Run `pip install 'shoal[{extra}]'`.")
        return UsageError.exit_code
    except typer.Abort:
        return 1
    except Exception as error:
        # Match parser errors by attribute, since their package depends on the Typer version.
        message = getattr(error, "format_message", None)
        if message is None:
            raise
        text = " ".join(str(message()).split())
        if text:
            _print_error(f"shoal: {text} (see `{called} --help`)")
        return int(getattr(error, "exit_code", 2))
    return result if isinstance(result, int) else 0


def _print_version(requested: bool) -> None:
    import typer

    from shoal import __version__

    if requested:
        echo(f"shoal {__version__}")
        raise typer.Exit


def _print_error(text: str) -> None:
    with contextlib.suppress(OSError):
        echo(text, err=True)


def _flush() -> None:
    """Flush output now. A broken pipe at interpreter exit would change the exit code."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            release_descriptors([stream.fileno()])
