"""Long messages, which are kept as ``str.format`` templates in a TOML file."""

from __future__ import annotations

import tomllib
from pathlib import Path


class Texts:
    """The templates of one file. A test checks that each call gives exactly its template's fields."""

    def __init__(self, path: Path) -> None:
        self.templates = tomllib.loads(path.read_text("utf-8"))

    def __call__(self, key: str, /, **fields: object) -> str:
        return self.templates[key].format(**fields)


explain = Texts(Path(__file__).with_suffix(".toml"))
"""Fill in one of the launcher's messages."""
