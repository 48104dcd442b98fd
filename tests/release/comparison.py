"""Compare a result with the one that a release got."""

import pytest


def assert_matches(actual, expected, path="result", *, tolerance=1e-5):
    """Compare JSON data, allowing new keys, reworded messages and another CPU's rounding."""
    if isinstance(expected, dict):
        assert not expected.keys() - actual.keys(), path
        for key, value in expected.items():
            assert_matches(actual[key], value, f"{path}.{key}", tolerance=tolerance)
    elif isinstance(expected, list):
        assert len(actual) == len(expected), path
        for index, value in enumerate(expected):
            assert_matches(actual[index], value, f"{path}[{index}]", tolerance=tolerance)
    elif isinstance(expected, str) and len(expected.split()) > 3:
        assert isinstance(actual, str), path
    elif isinstance(expected, float):
        assert actual == pytest.approx(expected, rel=1e-4, abs=tolerance), path
    else:
        assert actual == expected, path


def list_keys(data, path=""):
    """Return the paths of all keys in JSON data. The items of a list share one path."""
    if isinstance(data, dict):
        paths = {f"{path}.{key}": value for key, value in data.items()}
        return sorted({*paths, *(p for key in paths for p in list_keys(paths[key], key))})
    if isinstance(data, list):
        return sorted({each for item in data for each in list_keys(item, f"{path}[]")})
    return []
