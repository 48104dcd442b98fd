from contextlib import closing

import pytest

from tests.sharding.harness import Run


@pytest.fixture
def run(tmp_path):
    with closing(Run(tmp_path)) as run:
        yield run
