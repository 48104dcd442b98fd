"""A command whose options are the fields of dataclasses, one for each section of its ``--help``.

Typer has no groups of options. But it takes any callable for a command, and a dataclass is one.
"""

from __future__ import annotations

from typing import Any, ClassVar, get_type_hints

import typer
from typer.core import TyperCommand


class SectionedCommand(TyperCommand):
    """The command's function takes only the arguments, and finds the options in ``context.obj``.

    Attributes:
        OPTIONS: A dataclass with a field for each section. A section is a dataclass with a ``TITLE``, and
            its fields are annotated as Typer's parameters are.
    """

    OPTIONS: ClassVar[type[Any]]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        sections = get_type_hints(self.OPTIONS)
        self._parsers = {name: _create_parser(section) for name, section in sections.items()}
        for parser in self._parsers.values():
            self.params.extend(parser.params)

    def invoke(self, ctx: Any) -> Any:
        sections: dict[str, Any] = {}
        for name, parser in self._parsers.items():
            values = {each.name: ctx.params.pop(each.name) for each in parser.params}
            sections[name] = parser.callback(**values)
        ctx.obj = self.OPTIONS(**sections)
        return super().invoke(ctx)


def _create_parser(section: Any) -> Any:
    """Return a command that has the section's options, and whose callback creates the section."""
    app = typer.Typer(add_completion=False)
    app.command()(section)
    parser: Any = typer.main.get_command(app)
    for parameter in parser.params:
        parameter.rich_help_panel = section.TITLE
    return parser
