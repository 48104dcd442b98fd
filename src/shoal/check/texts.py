"""The explanations that ``shoal check`` gives, from ``texts.toml``."""

from pathlib import Path

from shoal.launcher.texts import Texts

explain = Texts(Path(__file__).with_suffix(".toml"))
