import pytest

from shoal.check.variables.deep_search import DeepSearch


@pytest.fixture(autouse=True)
def deep_search(monkeypatch):
    """Search as the workers of `shoal check` do."""
    monkeypatch.setattr("shoal.fleet.fleet.ScriptVariables", DeepSearch)
