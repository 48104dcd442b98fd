"""A pickle of an object that shoal has patched has the object's own attributes."""

import copyreg
import pickle
import weakref

import pytest
from torch import nn

from shoal.frameworks.attributes import patching


@pytest.mark.parametrize("refer", [lambda module: module, weakref.proxy], ids=["itself", "proxy"])
def test_a_pickle_lacks_the_adapters_functions(refer):
    module, reducers = nn.Linear(1, 1), dict(copyreg.dispatch_table)
    with patching(module, forward=lambda x: x):
        loaded = pickle.loads(pickle.dumps(refer(module)))
    assert type(loaded) is nn.Linear and vars(loaded).keys() == vars(module).keys()
    assert copyreg.dispatch_table == reducers
