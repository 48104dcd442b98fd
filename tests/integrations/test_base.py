import importlib
import sys

import pytest


@pytest.mark.parametrize("extra", ["accelerate", "lightning", "transformers"])
def test_a_missing_extra_is_named(extra, monkeypatch):
    monkeypatch.setitem(sys.modules, extra, None)
    monkeypatch.delitem(sys.modules, f"shoal.integrations.{extra}", raising=False)
    with pytest.raises(ImportError, match=rf"pip install 'shoal\[{extra}\]'"):
        importlib.import_module(f"shoal.integrations.{extra}")
