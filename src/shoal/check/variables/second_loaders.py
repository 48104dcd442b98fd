"""Find the unregistered ``DataLoader``s that the script draws from beside its batches.

The baselines miss an iterator that the loop creates first, and cannot name the loader to register.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Container, Iterable, Iterator
from typing import Any

from torch.utils.data import DataLoader

from shoal.check.variables.report import ZIPPED, Finding, Likelihood
from shoal.check.variables.zipped import list_zipped
from shoal.fleet.script.stack import ScriptStack
from shoal.fleet.state.loader_state import LoaderIterator, is_registered
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import Kind, layout_of

_MAX_WRAPPERS = 4


def _list_loader_iterators(value: Any, depth: int = _MAX_WRAPPERS) -> list[Any]:
    """Return torch's iterators that ``value`` is, or draws from."""
    if not depth or layout_of(value).kind is not Kind.ITERATOR:
        return []
    if type(value).__module__ == DataLoader.__module__:
        return [value]
    sources = objects.list_sources(value)
    return [each for source in sources for each in _list_loader_iterators(source, depth - 1)]


def _forwards_registered(value: Any, depth: int = _MAX_WRAPPERS) -> bool:
    """Whether an iterator only passes on the batches of registered loaders, and counts nothing."""
    if type(value) is LoaderIterator or is_registered(value):
        return True
    if not depth or layout_of(value).kind is not Kind.ITERATOR:
        return False
    held = gc.get_referents(value)
    if type(value) is enumerate or any(type(each) in (int, float) for each in held):
        return False
    sources = objects.list_sources(value)
    return any(_forwards_registered(each, depth - 1) for each in held) and all(
        _forwards_registered(each, depth - 1) for each in sources
    )


class SecondLoaders:
    """Notes the iterators in the script's variables, and reports those that later steps advance.

    Args:
        ignored: the names that the script has passed to ``ignore_state``.
    """

    def __init__(self, stack: ScriptStack, ignored: Container[str]) -> None:
        self._stack = stack
        self._ignored = ignored
        # By variable: an iterator, and its position at the last comparison.
        self._noted: dict[str, tuple[weakref.ref[Any], object]] = {}
        self._found: dict[str, Finding] = {}

    def search_zips(self, dataset: object, *, is_thorough: bool) -> None:
        """Call this when the script asks for its first batch of ``dataset``."""
        values = (value for _, value in self._list_variables())
        loaders = (each for each in values if issubclass(type(each), DataLoader))
        datasets = {id(each): each.dataset for each in loaders if not is_registered(each)}
        # The quick search can miss a zip, so it is only for scripts that show no second loader.
        is_thorough |= len(datasets) > 1 or any(each is not dataset for each in datasets.values())
        for source in list_zipped(is_thorough=is_thorough):
            if iterators := _list_loader_iterators(source):
                self._found[ZIPPED.name] = self._describe(iterators[0], ZIPPED.name)
            elif not _forwards_registered(source):
                self._found.setdefault(ZIPPED.name, ZIPPED)

    def check_step(self) -> None:
        """Call this in every step, because the script may drop an iterator before the next comparison."""
        for name, (reference, position) in self._noted.items():
            iterator = None if name in self._found else reference()
            if iterator is not None and objects.digest_content(iterator) != position:
                self._found[name] = self._describe(iterator, name)

    def complete(self, findings: Iterable[Finding]) -> list[Finding]:
        """Return a comparison's findings with the loaders, and without those that are registered."""
        described: dict[str, Finding] = {}
        covered: set[str] = set()
        self._noted = {}
        for name, value in self._list_variables():
            if iterators := _list_loader_iterators(value):
                self._noted[name] = weakref.ref(iterators[0]), objects.digest_content(iterators[0])
                described[name] = self._describe(iterators[0], name)
            elif _forwards_registered(value):
                covered.add(name)
        kept = [described.get(each.name, each) for each in findings if each.name not in covered]
        return kept + [each for name, each in self._found.items() if name not in self._ignored]

    def _describe(self, iterator: Any, found_as: str) -> Finding:
        """Name an iterator's loader, of which it holds only the sampler."""
        held = {id(each) for each in vars(iterator).values() if each is not None}
        advice = "Pass its DataLoader to fleet.register, before iterating over it."
        for name, value in self._list_variables():
            is_loader = issubclass(type(value), DataLoader)
            if is_loader and held & {id(value.batch_sampler), id(value.sampler)}:
                advice = (
                    f'Put shoal.init and `fleet.register("{name}", {name})` above the first '
                    f"iter({name}) or loop over it."
                )
        return Finding(found_as, Likelihood.GENERATOR, advice=advice)

    def _list_variables(self) -> Iterator[tuple[str, Any]]:
        for scope in self._stack.list_scopes():
            yield from self._stack.read(scope).items()
