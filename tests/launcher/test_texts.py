"""Most messages are for rare failures, so their calls are checked without running them."""

import ast
import importlib
import re
from pathlib import Path
from string import Formatter

import pytest

import shoal


def list_calls(module):
    """Yield the key and the keywords of each call of a module's ``explain``."""
    for path in Path(shoal.__file__).parent.rglob("*.py"):
        if f"from {module} import explain" in (source := path.read_text()):
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "explain":
                    yield node.args[0].value, {keyword.arg for keyword in node.keywords}


def list_fields(template):
    fields = (field for _, field, _, _ in Formatter().parse(template) if field)
    return {re.match(r"\w+", field)[0] for field in fields}


@pytest.mark.parametrize("module", ["shoal.launcher.texts", "shoal.check.texts"])
def test_each_message_is_used_and_gets_exactly_its_fields(module):
    templates = importlib.import_module(module).explain.templates
    fields = {key: list_fields(text) for key, text in templates.items() if isinstance(text, str)}
    calls = list(list_calls(module))
    assert {key for key, _ in calls} == fields.keys()
    assert [(key, given) for key, given in calls if given != fields[key]] == []
