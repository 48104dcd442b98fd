from tests.integrations.conftest import run, server  # noqa: F401
