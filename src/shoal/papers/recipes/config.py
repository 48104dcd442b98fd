"""Read recipes from the catalog, TOML files and the command line, without importing torch."""

from __future__ import annotations

import argparse
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Any, NoReturn

from shoal._support.config import ConfigTable, error_context, parse_toml, read_toml, suggest
from shoal.errors import UsageError
from shoal.migrate.modules import find_reference
from shoal.migrate.studies import find_stored_task_parameters

WORKER_SCRIPT = Path(__file__).with_name("__main__.py")
_NAMED_TABLES = ("optimizer", "schedule", "scaling", "rule")
_KEYS: dict[str, type] = {
    **dict.fromkeys(("workload", "batch_policy", "batch_norm", "precision", "trigger"), str),
    **dict.fromkeys(("epochs", "max_steps", "local_batch", "micro_batch"), int),
    **dict.fromkeys(("seed", "num_workers", "evaluate_every"), int),
    **dict.fromkeys(("workload_parameters", "smoke", *_NAMED_TABLES), dict),
    **dict.fromkeys(("drop_last", "cpu_bf16"), bool),
    "stop_at_predicted": float,
    "evaluate_model": str,
    "device": str,
}


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """A workload reference and its training settings.

    Attributes:
        settings: The keys of a recipe file.
        sources: Maps each dotted key to "published", "reported", "ours" or "user".
        base: The directory that a workload file is relative to.
    """

    settings: Mapping[str, Any] = field(default_factory=dict)
    sources: Mapping[str, str] = field(default_factory=dict)
    variants: Mapping[str, Any] = field(default_factory=dict)
    paper: str | None = None
    base: Path | None = None
    is_smoke: bool = False

    @property
    def is_built_in(self) -> bool:
        """Whether the workload is one of shoal's tasks."""
        return find_reference(self.settings["workload"]).startswith("shoal.papers.recipes.tasks:")

    @property
    def needs_data(self) -> bool:
        """Whether this trains a built-in task and names no data directory."""
        return self.is_built_in and "data" not in self.settings.get("workload_parameters", {})

    @property
    def inherited_parameters(self) -> list[str]:
        """The ``workload_parameters`` that come from the catalog, and not from the user."""
        return [
            name
            for name in self.settings.get("workload_parameters", {})
            if self.sources.get(f"workload_parameters.{name}", "user") != "user"
        ]

    def with_settings(self, values: Mapping[str, Any], source: str = "user") -> Recipe:
        """Merge in settings. A table with another ``name`` replaces the old table."""
        table = ConfigTable(values)
        table.check_keys(_KEYS, {"batch_size": "local_batch", "sync": "rule", "lr": "optimizer"})
        settings = dict(self.settings)
        if "epochs" in values or "max_steps" in values:
            lengths = ("epochs", "max_steps", "stop_at_predicted")
            settings = {k: v for k, v in settings.items() if k not in lengths}
        for key, value in table.pick(**_KEYS).items():
            old = None if key == "optimizer" and not value else settings.get(key)
            if old and key in _NAMED_TABLES and value.get("name") not in (None, old.get("name")):
                # The reference batch belongs to the learning rate, so every scaling rule shares it.
                old = {k: v for k, v in old.items() if k == "reference_batch"}
            settings[key] = old | value if isinstance(old, dict) else value
        sources = {**self.sources, **dict.fromkeys(_flatten(values), source)}
        return replace(self, settings=settings, sources=sources)

    def select(self, variant: str) -> Recipe:
        """Apply a variant."""
        if variant not in self.variants:
            hint = suggest(variant, self.variants) if self.variants else "This recipe has none."
            raise UsageError(f"Unknown variant {variant!r}. {hint}")
        return _apply_entry(self, self.variants[variant])

    def describe(self) -> dict[str, dict[str, Any]]:
        """Return the value and source of each training setting by dotted key."""
        values = _flatten({k: v for k, v in self.settings.items() if k != "smoke"})
        return {key: {"value": values[key], "source": self.sources[key]} for key in sorted(values)}


def _flatten(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for key, value in values.items():
        name = prefix + key
        flat |= _flatten(value, f"{name}.") if isinstance(value, dict) else {name: value}
    return flat


def _apply_entry(recipe: Recipe, entry: Mapping[str, Any]) -> Recipe:
    for source in ("published", "reported", "ours"):
        recipe = recipe.with_settings(entry.get(source, {}), source)
    variants = {**recipe.variants, **entry.get("variants", {})}
    return replace(recipe, variants=variants, paper=entry.get("paper", recipe.paper))


@cache
def read_catalog() -> Mapping[str, Recipe]:
    """Return the built-in recipes by name."""
    file = resources.files("shoal.papers.recipes") / "catalog.toml"
    entries: dict[str, Any] = read_toml(file, "the catalog")
    recipes: dict[str, Recipe] = {}
    for name, entry in entries.items():
        parent = recipes[entry["extends"]] if "extends" in entry else Recipe()
        recipes[name] = _apply_entry(parent, entry)
    return {name: recipe for name, recipe in recipes.items() if not name.startswith("_")}


def find_recipe(name: str) -> Recipe:
    """Return a built-in recipe, or raise ``UsageError``."""
    if name not in read_catalog():
        raise UsageError(f"Unknown recipe {name!r}. {suggest(name, read_catalog())}")
    return read_catalog()[name]


def load_recipe(reference: str, variants: Sequence[str] = ()) -> Recipe:
    """Load a built-in recipe or a TOML file. A file's own settings override its variants."""
    path = Path(reference)
    is_file = path.suffix == ".toml"
    table = ConfigTable(read_toml(path, "a recipe") if is_file else {"extends": reference})
    with error_context(reference):
        recipe = find_recipe(table.require("extends", str)) if "extends" in table else Recipe()
        for variant in [
            *(table.list_of("variants", str) if "variants" in table else ()),
            *variants,
        ]:
            recipe = recipe.select(variant)
        own = {k: v for k, v in table.values.items() if k not in ("extends", "variants")}
        return replace(recipe.with_settings(own), base=path.parent)


class _RecipeParser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise UsageError(
            f"Invalid recipe options ({message}). A recipe takes --data DIR, --smoke, --variant NAME "
            "and --set KEY=VALUE. Put other options, such as --workers, before the recipe."
        )


def parse_command(reference: str, arguments: Sequence[str] = ()) -> Recipe:
    """Load a recipe, apply the options that follow it in ``shoal run``, and check the result."""
    parser = _RecipeParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--data")
    parser.add_argument("--smoke", action="store_true")
    parser.add_argument("--variant", action="append", default=[])
    parser.add_argument("--set", action="append", default=[])
    options = parser.parse_args(arguments)
    recipe = load_recipe(reference, options.variant)
    with error_context(reference):
        if options.smoke:
            smoke = recipe.with_settings(recipe.settings.get("smoke", {}))
            sources = {
                k.removeprefix("smoke."): v
                for k, v in recipe.sources.items()
                if k.startswith("smoke.")
            }
            recipe = replace(smoke, sources={**smoke.sources, **sources}, is_smoke=True)
        for assignment in options.set:
            recipe = recipe.with_settings(_parse_assignment(assignment))
        if options.data is not None:
            if not Path(options.data).exists():
                raise UsageError(f"--data {options.data} does not exist.")
            recipe = recipe.with_settings({"workload_parameters": {"data": options.data}})
        _check_settings(ConfigTable(recipe.settings))
        if recipe.needs_data and not recipe.is_smoke:
            raise UsageError(
                "Pass the data set with --data DIR, or use generated data with --smoke."
            )
    return recipe


def _parse_assignment(text: str) -> dict[str, object]:
    key, equals, value = text.partition("=")
    if not equals:
        raise UsageError(f"--set expects KEY=VALUE, such as optimizer.lr=0.1, got {text!r}.")
    try:
        return parse_toml(text, "--set")
    except UsageError:  # The shell has removed a string's quotes.
        return parse_toml(f"{key}='''{value}'''", f"--set {text}")


def _check_settings(table: ConfigTable) -> None:
    for key in ("workload", "local_batch", "optimizer"):
        table.require(key, _KEYS[key])
    if ("epochs" in table) == ("max_steps" in table):
        raise UsageError("Set either epochs or max_steps.")
    for key in ("epochs", "max_steps", "local_batch", "micro_batch", "evaluate_every"):
        if table.get(key, int, 1) < 1:
            raise UsageError(f"{key} must be positive, got {table.values[key]}.")
    for key in _NAMED_TABLES:
        if key in table:
            table.table(key).require("name", str)
    if (factor := table.get("stop_at_predicted", float)) is not None:
        if not factor > 0:
            raise UsageError(f"stop_at_predicted must be positive, got {factor}.")
        if "epochs" in table or table.values.get("batch_policy") != "advised":
            raise UsageError(
                'stop_at_predicted needs max_steps and batch_policy = "advised". Remove it, or '
                "replace it with --set max_steps=N."
            )
    optimizer = table.table("optimizer")
    optimizer.require("lr", float)
    for key, value in optimizer.pick(lr=float, clip=float).items():
        if not 0 < value < math.inf:
            raise UsageError(f"optimizer.{key} must be positive and finite, got {value}.")


def match_checkpoint(recipe: Recipe, run_dir: Path) -> Recipe:
    """Return the recipe whose model fits the run's checkpoints."""
    parameters = recipe.settings.get("workload_parameters", {})
    if recipe.is_built_in and (stored := find_stored_task_parameters(parameters, run_dir)):
        return recipe.with_settings({"workload_parameters": stored}, "ours")
    return recipe
