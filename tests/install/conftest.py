import shutil

import pytest

from tests.install.environments import build_wheel, create_venv, pip_install


@pytest.fixture(scope="session")
def wheel_venv(tmp_path_factory):
    """A plain install on the newest Python. The tests add packages to it in the order of their files."""
    dist, venv = tmp_path_factory.mktemp("dist"), tmp_path_factory.mktemp("venv")
    create_venv(venv, python="python3.15")
    pip_install(venv, build_wheel(dist))
    yield venv
    shutil.rmtree(venv)
