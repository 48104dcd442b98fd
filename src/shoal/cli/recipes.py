"""``shoal recipes``: list the built-in recipes, or show one's settings."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from shoal._support.console import echo
from shoal.errors import UsageError


def recipes(
    name: Annotated[
        str | None, typer.Argument(metavar="[NAME]", help="A built-in recipe or a RECIPE.toml.")
    ] = None,
    variant: Annotated[
        list[str] | None, typer.Option("--variant", help="Apply this variant.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """List the built-in recipes, or show a recipe's values, each marked published, reported or ours."""
    from shoal.papers.recipes.config import load_recipe, read_catalog

    if variant and not name:
        raise UsageError("--variant needs a recipe's name.")
    found = {name: load_recipe(name, variant or ())} if name else read_catalog()
    if as_json:
        rows = [
            {"name": key, "paper": r.paper, "variants": list(r.variants), "settings": r.describe()}
            for key, r in found.items()
        ]
        echo(json.dumps({"recipes": rows}, default=str))
    elif name:
        for key, entry in found[name].describe().items():
            assignment = f"{key} = {json.dumps(entry['value'], default=str)}"
            echo(f"{assignment:<52} # {entry['source']}")
    else:
        echo(f"{'Recipe':<26}{'Paper':<18}Variants")
        for key, recipe in found.items():
            echo(f"{key:<26}{recipe.paper:<18}{', '.join(recipe.variants)}".rstrip())
