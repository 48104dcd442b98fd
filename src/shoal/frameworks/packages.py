"""The frameworks' packages."""

from __future__ import annotations

from importlib.util import find_spec

LIGHTNING_PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def require_extra(extra: str, *packages: str) -> None:
    for package in packages:
        if find_spec(package) is None:
            raise ModuleNotFoundError(
                f"shoal.integrations.{extra} needs {package}. Run: pip install 'shoal[{extra}]'",
                name=package,
            )
