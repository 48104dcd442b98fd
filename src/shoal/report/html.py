"""Build self-contained HTML pages from tables and figures. Pages contain no scripts."""

from __future__ import annotations

import base64
import io
import re
import time
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from html import escape
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal import __version__
from shoal._support.foreign_files import has_signature, set_aside, set_aside_if_foreign
from shoal._support.fs import atomic_write
from shoal._support.names import safe_filename, safe_id
from shoal.errors import UsageError
from shoal.report.tables import to_csv
from shoal.report.text import FILTERS

if TYPE_CHECKING:
    from jinja2 import Environment
    from matplotlib.figure import Figure


WIDE_INCHES, NARROW_INCHES = 9.2, 4.1

PAGE_SIGNATURE = rb" shoal</title>"
_FIGURE_SIGNATURE = rb'\A<svg role="img" aria-label="'


@dataclass(frozen=True, kw_only=True)
class PageFigure:
    """A figure and its data. ``draw`` takes a width in inches; ``name`` names its files."""

    name: str
    title: str
    caption: str
    draw: Callable[[float], Figure]
    rows: Sequence[Mapping[str, object]]


@dataclass(frozen=True, kw_only=True)
class RenderedFigure:
    """A figure as SVG for wide and narrow screens, with its data as CSV."""

    name: str
    title: str
    caption: str
    wide: str
    narrow: str
    table: str


def require_packages() -> None:
    """Raise ``UsageError`` unless matplotlib and jinja2 are installed."""
    try:
        import jinja2  # noqa: F401
        import matplotlib  # noqa: F401
    except ImportError as error:
        raise UsageError(
            f"{error.name} is not installed. Reports need matplotlib and jinja2: "
            "pip install 'shoal[report]'"
        ) from error


@cache
def _create_environment() -> Environment:
    """One environment serves all pages, because it keeps the compiled templates."""
    import jinja2

    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("shoal.report"),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=jinja2.StrictUndefined,
    )
    environment.filters.update(FILTERS, id=safe_id, filename=safe_filename, data_uri=_to_data_uri)
    return environment


def render_page(template: str | Traversable, /, **context: object) -> str:
    """Render a template that extends ``base.html.j2``, escaping all values.

    ``template`` is a name in ``templates/`` or a file elsewhere.
    """
    require_packages()
    environment = _create_environment()
    if isinstance(template, str):
        page = environment.get_template(template)
    else:
        page = environment.from_string(template.read_text(encoding="utf-8"))
    return page.render(version=__version__, written=time.strftime("%Y-%m-%d %H:%M"), **context)


def write_page(
    directory: Path,
    template: str | Traversable,
    /,
    figures: Iterable[PageFigure] = (),
    **context: object,
) -> Path:
    """Write ``report.html`` and return its path. Each file is replaced atomically.

    Each figure is embedded in the page and also saved under ``figures/`` as SVG and CSV.

    Raises:
        UsageError: matplotlib or jinja2 is not installed.
    """
    rendered = render_figures(figures)
    page = render_page(template, figures=rendered, **context)
    set_aside_if_foreign(directory, "report.html", PAGE_SIGNATURE)
    for figure in rendered:
        if not has_signature(directory / "figures" / f"{figure.name}.svg", _FIGURE_SIGNATURE):
            set_aside(directory, f"figures/{figure.name}.svg")
            set_aside(directory, f"figures/{figure.name}.csv")
        _write(directory / "figures" / f"{figure.name}.svg", figure.wide)
        _write(directory / "figures" / f"{figure.name}.csv", figure.table)
    return _write(directory / "report.html", page)


def render_figures(figures: Iterable[PageFigure]) -> list[RenderedFigure]:
    """Draw figures and give them file names that differ even on case-insensitive file systems."""
    rendered: dict[str, RenderedFigure] = {}
    for figure in figures:
        name = safe_filename(figure.name)
        while name.casefold() in rendered:
            name += f"-{len(rendered)}"
        rendered[name.casefold()] = RenderedFigure(
            name=name,
            title=figure.title,
            caption=figure.caption,
            wide=render_svg(figure.draw, WIDE_INCHES, f"{name}-wide", figure.title),
            narrow=render_svg(figure.draw, NARROW_INCHES, f"{name}-narrow", figure.title),
            table=to_csv(figure.rows),
        )
    return list(rendered.values())


def render_svg(
    draw: Callable[[float], Figure],
    width: float,
    prefix: str,
    label: str,
    tooltips: Sequence[str] = (),
) -> str:
    """Return ``draw(width)`` as an SVG element that scales with the page.

    ``prefix`` keeps its ids apart from those of other figures. ``label`` is for screen readers.
    ``tooltips[i]`` is shown over artists whose gid starts with ``event-i-``.
    """
    require_packages()
    import matplotlib

    prefix = safe_id(prefix)
    buffer = io.StringIO()
    settings: dict[Any, Any] = {
        "svg.fonttype": "none",
        "svg.hashsalt": prefix,
        "path.simplify": True,
        "text.usetex": False,
        "text.parse_math": True,  # otherwise an escaped dollar sign keeps its backslash
    }
    with matplotlib.rc_context(settings), warnings.catch_warnings():
        # The browser draws the text with its own fonts.
        warnings.filterwarnings("ignore", "Glyph .* missing from")
        draw(width).savefig(buffer, format="svg", metadata={"Date": None, "Creator": None})

    def rewrite_tag(match: re.Match[str]) -> str:
        tag = match[0]
        if tag.startswith("<svg"):
            attributes = re.sub(r'\s(?:width|height)="[^"]*"', "", tag.removeprefix("<svg"))
            printable = "".join(char if char.isprintable() else " " for char in label)
            return f'<svg role="img" aria-label="{escape(printable)}"{attributes}'
        event = re.match(r'<g id="event-(\d+)-', tag)
        tag = re.sub(r'\bid="|href="#|url\(#', rf"\g<0>{prefix}-", tag)
        return f"{tag}<title>{escape(tooltips[int(event[1])])}</title>" if event else tag

    text = buffer.getvalue()
    text = re.sub(r"(?s)<metadata>.*?</metadata>\s*", "", text[text.index("<svg") :])
    return re.sub(r"<\w[^>]*>", rewrite_tag, text).strip()


def _to_data_uri(text: str, media_type: str = "text/csv") -> str:
    return f"data:{media_type};base64,{base64.b64encode(text.encode(errors='replace')).decode()}"


def _write(path: Path, text: str) -> Path:
    # A name taken from a directory may contain undecodable bytes.
    return atomic_write(path, text.encode(errors="replace"), fsync=False)
