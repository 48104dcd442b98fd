"""Import the optional libraries that built-in recipes use."""

from __future__ import annotations

import importlib
from typing import Any

from shoal.errors import UsageError


def require(module: str) -> Any:
    """Import a module, or raise a ``UsageError`` that says how to install it."""
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        raise UsageError(
            f"This recipe needs {error.name}. Run `pip install 'shoal[recipes]'`."
        ) from error
    except RuntimeError as error:
        if "torchvision::" not in str(error):
            raise
        raise UsageError(
            f"The installed torchvision was built for another torch ({error}). Install both from the "
            "same package index."
        ) from error
