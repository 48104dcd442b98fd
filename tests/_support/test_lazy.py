"""The public names that packages import on first use."""

import ast
import importlib
import inspect

import pytest


@pytest.mark.parametrize(
    "name", ["shoal", "shoal.data", "shoal.scaling", "shoal.study", "shoal.sync"]
)
def test_type_checkers_see_the_names_that_a_package_exports(name):
    package = importlib.import_module(name)
    body = ast.parse(inspect.getsource(package)).body
    (type_checking,) = (node for node in body if isinstance(node, ast.If))
    imported = {line.module: [alias.name for alias in line.names] for line in type_checking.body}
    assert imported == package._EXPORTS
