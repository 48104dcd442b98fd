"""Load a workload by built-in name, ``package.module:function`` or ``file.py:function``."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping
from pathlib import Path

from shoal._support.config import suggest
from shoal._support.masking import mask_secrets, unmask_secrets
from shoal._support.user_code import load_callable, wrap_user_errors
from shoal.errors import UsageError
from shoal.migrate.modules import find_reference
from shoal.study.workloads.registry import REGISTRY
from shoal.study.workloads.workload import Workload


def load_workload(
    reference: str,
    parameters: Mapping[str, object] | None = None,
    *,
    base: Path | None = None,
    optional: Collection[str] = (),
) -> Workload:
    """Create a workload and load its data.

    Args:
        reference: A built-in name, ``package.module:function`` or ``path/file.py:function``. A file
            may import its sibling modules.
        parameters: Keyword arguments for the function.
        base: Directory for a relative path. Defaults to the working directory.
        optional: Names of ``parameters`` to leave out if the function does not take them.

    Raises:
        UsageError: The reference or arguments are invalid, or the result is not a ``Workload``.
    """
    given = unmask_secrets(dict(parameters or {}))
    if ":" in reference:
        factory = load_callable(find_reference(reference), base, "workload")
    elif reference in REGISTRY:
        factory = REGISTRY[reference]
    else:
        hint = suggest(reference, sorted(REGISTRY))
        raise UsageError(
            f"Unknown workload {reference!r}. {hint} Refer to your own as package.module:function "
            "or file.py:function."
        )
    signature = inspect.signature(factory)
    taken = signature.parameters
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in taken.values()):
        given = {key: value for key, value in given.items() if key in taken or key not in optional}
    try:
        signature.bind(**given)
    except TypeError as error:
        takes = ", ".join(taken) or "nothing"
        raise UsageError(
            f"Invalid workload_parameters {mask_secrets(given)}: {reference} takes {takes} ({error})."
        ) from error
    with wrap_user_errors(f"workload {reference!r}"):
        workload = factory(**given)
    if not isinstance(workload, Workload):
        raise UsageError(
            f"The workload function {reference!r} returned {type(workload).__name__}. It must "
            "return a shoal.study.Workload."
        )
    return workload
