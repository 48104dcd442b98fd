"""A run's secrets reach no object of its bucket, no file of shoal's and no message."""

import io
import os
import re
import zipfile
from pathlib import Path

import pytest

from shoal._support.bucket import Bucket
from shoal.cli import main
from tests.launcher.bucket import server
from tests.support import forked
from tests.support.processes import WorkerProcesses

MARK = "marked-s3cret"
SCRIPT = Path(__file__).with_name("secret_script.py")
# The script asks for its hyperparameters to be stored in these.
LIGHTNINGS_FILES = re.compile(r".*/lightning_logs/version_\d/(hparams\.yaml|events\..*|.*\.ckpt)")


def read_members(data):
    if not zipfile.is_zipfile(io.BytesIO(data)):
        return b""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        return b"".join(map(archive.read, archive.namelist()))


@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.ci_cases("port", "lightning")
@pytest.mark.parametrize("kind", ["port", "transformers", "lightning"])
def test_a_planted_secret_is_found_nowhere(kind, url, tmp_path, monkeypatch, capsys):
    home, project = tmp_path / "home", tmp_path / "project"
    for directory in (home / ".aws", project):
        directory.mkdir(parents=True)
    monkeypatch.chdir(project)
    for path in (home / ".netrc", project / ".secrets"):
        path.write_text(f"{MARK}-file")
    variables = {
        "HOME": str(home),
        "HF_TOKEN": f"{MARK}-variable",
        "SHOAL_TOKEN": f"{MARK}-of-the-run",
    }
    command = ["run", f"--run-dir={url}", *[f"--adapt={kind}"] * (kind != "port")]

    output = ""
    with WorkerProcesses(tmp_path, os.environ | variables) as processes:
        for token, how in [("first", "--auto-resume"), ("renewed", "--resume")]:
            secrets = ["--hub_token", f"{MARK}-{token}", f"--db=sql://me:{MARK}-url@127.0.0.1/db"]
            launcher = processes.start(
                forked.main, [*command, how, str(SCRIPT), kind, *secrets], name=token
            )
            assert launcher.wait(280) == 0, launcher.log
            output += launcher.log
    assert main(["status", url]) == main(["report", url]) == 0
    output += "".join(capsys.readouterr())

    bucket = Bucket(url)
    found = {key: bucket.read(key)[0] for key in bucket.list()}
    found |= {str(path): path.read_bytes() for path in Path("runs").rglob("*") if path.is_file()}
    found["output"] = output.encode()
    # The script has had its secret, and the places that would hold it exist.
    assert Path("out/.env").read_text() == f"{MARK}-first"
    assert b"'--hub_token', '***'" in found["logs/w0.log"]
    assert b"SHOAL_WORKER=w0" in found["logs/w0.log"] and "external-files/settings.txt" in found
    assert b'"--hub_token","***"' in found["events.jsonl"]
    # The report of a run in restart mode has no settings.
    assert (b"--hub_token, ***" in found["report.html"]) == (kind == "port")
    assert "external-files/out/final.pt" in found
    assert any(key.startswith("checkpoints/files/") for key in found)
    if kind == "transformers":
        for directory in ("out", "out/checkpoint-2"):
            assert b"hub_token" in read_members(
                found[f"external-files/{directory}/training_args.bin"]
            )
    if kind == "lightning":
        assert any(key.endswith(".ckpt") for key in found)
    assert not re.search(r"stay on this machine:.*runs/", output), output
    found = {
        n: data + read_members(data)
        for n, data in found.items()
        if not LIGHTNINGS_FILES.fullmatch(n)
    }
    forms = [form for text in (MARK, server.SECRET) for form in (text, text.encode().hex())]
    assert [name for name, data in found.items() if any(f.encode() in data for f in forms)] == []
