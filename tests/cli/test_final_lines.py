"""What ``shoal run`` prints after the run has ended."""

import io
import subprocess
import sys

import pytest

from shoal.cli import run


@pytest.mark.parametrize("url", ["", "s3://my-bucket/runs/first"], ids=["disk", "bucket"])
def test_a_missing_report_extra_is_a_note_and_no_failure(tmp_path, monkeypatch, url):
    (tmp_path / "events.jsonl").write_text('{"kind": "start", "time": 0}\n')
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    stream = io.StringIO()
    run._write_report(stream, tmp_path, bucket_url=url)
    commands = f"`pip install 'shoal[report]'`, then `shoal report {url or tmp_path}`"
    assert stream.getvalue() == f"shoal: For an HTML report, run {commands}.\n"


@pytest.mark.slow
@pytest.mark.release_check
def test_the_suggested_advise_names_its_missing_extra(tmp_path):
    code = "import sys; sys.modules['scipy'] = None; from shoal.cli import main; sys.exit(main())"
    command = [sys.executable, "-c", code, "advise", str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stderr == "shoal advise needs scipy. Run `pip install 'shoal[study]'`.\n"
    assert result.returncode == 2
