"""TOML parsing and typed access."""

import os
from pathlib import Path

import pytest

from shoal._support.config import ConfigTable, parse_toml, read_toml
from shoal.cli import main
from shoal.errors import UsageError


@pytest.mark.parametrize(
    "text",
    ["a = " + "[" * 5000 + "]" * 5000, "a." * 100 + "a = 1", "a = " + "9" * 5000, "a ="],
    ids=["deep arrays", "deep keys", "huge integer", "syntax"],
)
def test_invalid_toml_names_the_source(text):
    with pytest.raises(UsageError, match=r"^spec: "):
        parse_toml(text, "spec")


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("a = 1\nb =\u00a02", "Replace the no-break space there."),
        ("a = \u201cx\u201d", "Replace the left double quotation mark there."),
        ("```toml\na = 1\n```", "Remove the code fence."),
    ],
)
def test_pasted_text_is_named(text, advice):
    with pytest.raises(UsageError, match=advice):
        parse_toml(text, "spec")


def test_a_huge_file_is_refused_unread(tmp_path):
    (path := tmp_path / "events.toml").touch()
    os.truncate(path, 8 << 30)
    with pytest.raises(UsageError, match=r"events\.toml: has 8,192 MiB, and may have 4 MiB"):
        read_toml(path, "a script")
    with pytest.raises(UsageError, match="has over 4 MiB"):
        read_toml(Path("/dev/zero"), "a script")


@pytest.mark.parametrize("command", [["run"], ["study", "run", "--goal=loss<1"]])
def test_a_huge_script_is_refused_unread(tmp_path, monkeypatch, capsys, command):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    os.truncate("train.py", 8 << 30)
    assert main([*command, "train.py"]) == 2
    assert "train.py: has 8,192 MiB" in capsys.readouterr().err


def test_values_are_not_converted():
    assert repr(ConfigTable({"lr": 1}).pick(lr=float, seed=int)) == "{'lr': 1}"


@pytest.mark.parametrize(
    ("read", "message"),
    [
        (lambda t: t.require("seed", int), r"runs\[0\].seed must be an integer"),
        (lambda t: t.require("name", str), r"Missing .*runs\[0\].name"),
        (lambda t: t.list_of("sizes", int), r"sizes\[1\] must be an integer"),
        (lambda t: t.check_keys(["seeds", "sizes"]), "Did you mean seeds"),
    ],
)
def test_errors_name_the_full_key(read, message):
    (table,) = ConfigTable({"runs": [{"seed": True, "sizes": [1, 2.0]}]}).tables("runs")
    with pytest.raises(UsageError, match=message):
        read(table)
