"""Names from other people's files cannot send commands to the terminal."""

import json
import re
from pathlib import Path

import pytest

import shoal.cli
from shoal._support.console import escape_controls
from shoal.cli import main

NAME = "\x1b]0;title\x07\x9b2J"


def test_escaped_json_keeps_its_value():
    assert json.loads(escape_controls(json.dumps([NAME], ensure_ascii=False))) == [NAME]


@pytest.mark.slow
def test_imported_names_are_escaped(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    rows = [
        f"{NAME}{batch},c{NAME},{batch},{step},{batch**-0.5 * 100 / step},x\n"
        for batch in (4, 16, 64, 256)
        for step in range(10, 200, 10)
    ]
    Path("log.csv").write_text(f"run,curve,global_batch,step,val/loss,{NAME}\n" + "".join(rows))
    assert main(["study", "import", "log.csv", NAME]) == 0
    assert main(["study", "curve", NAME, "--goal", "val/loss<0.5"]) in (0, 3)
    main(["advise", NAME, "--goal", "val/loss<0.5", "--step-seconds=1", "--local-batch=4"])
    assert main(["status", NAME]) == 2
    output = "".join(capsys.readouterr())
    assert "c\\u001b]0;title\\u0007\\u009b2J" in output
    assert not re.search("[\x1b\x07\x9b]", output)


def test_commands_print_only_through_echo():
    for path in Path(shoal.cli.__file__).parent.glob("*.py"):
        assert not re.search(r"typer\.echo\((?!mark)|(?<![\w.])print\(", path.read_text()), path
