"""A script in restart mode has its saves uploaded, and resumes from its own checkpoint on a new machine."""

from pathlib import Path

import pytest

from shoal._support.bucket import Bucket
from shoal.cli import main
from tests.launcher.supervised import until

SCRIPT = """
import os, sys, time
from pathlib import Path

if sys.argv[2:]:
    Path("loaded").write_text(Path(sys.argv[2]).read_text())
else:
    os.makedirs(f"{sys.argv[1]}/v1")
    Path(sys.argv[1], "v1/last").write_text("own")
    Path("saved").touch()
    time.sleep(100)
"""


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.parametrize("is_in_bucket", [True, False])
def test_a_new_machine_knows_the_runs_checkpoint(
    run, url, tmp_path, monkeypatch, capsys, is_in_bucket
):
    out = "${SHOAL_RUN_DIR}" if is_in_bucket else str(tmp_path)

    def launch(machine):
        (tmp_path / machine).mkdir()
        monkeypatch.chdir(tmp_path / machine)
        options = ("--auto-resume", "--resume-args={checkpoint}", f"--resume-from={out}/v*/last")
        return run(SCRIPT, *options, run_dir=url, arguments=[out])

    first = launch("first")
    until((tmp_path / "first/saved").exists, "the checkpoint")
    first.process.terminate()
    assert first.wait() == 75
    (tmp_path / "v2").mkdir()
    (tmp_path / "v2/last").write_text("another run's")
    assert main(["status", url]) == 0
    assert "v1/last, written" in capsys.readouterr().out
    assert launch("second").wait() == 0
    assert (tmp_path / "second/loaded").read_text() == "own"


SAVES = """
import os, sys
from pathlib import Path
import torch

torch.distributed.init_process_group("gloo")
Path("labels.txt").write_text("a b")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
for _ in range(int(sys.argv[1])):
    model(torch.ones(1)).backward()
    optimizer.step()
    print("step", file=open("train.log", "a"))
Path.home().joinpath(".aws").mkdir()
for name in (Path.home() / ".aws/token", Path.home() / "key.json", Path(".env")):
    name.write_text("a marked " + "secret")
torch.save(model.state_dict(), "model.pt")
torch.distributed.destroy_process_group()
"""


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.parametrize(("steps", "logs"), [(2, ["train.log"]), (0, [])])
def test_its_results_are_uploaded_but_no_private_file(run, url, tmp_path, monkeypatch, steps, logs):
    for name in ("project", "home"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    launcher = run(SAVES, "--workers=1", run_dir=url, arguments=[str(steps)])
    assert launcher.wait() == 0, launcher.err
    output, bucket = launcher.out + launcher.err, Bucket(url)
    keys = [f"external-files/{name}" for name in ("labels.txt", "model.pt", *logs)]
    assert sorted(bucket.list("external-files")) == keys
    assert not any(b"a marked secret" in bucket.read(key)[0] for key in bucket.list())
    assert bucket.read("external-files/model.pt")[0] == Path("model.pt").read_bytes()
    assert bucket.list("writers") == {}
    assert f"model: {url}/external-files/model.pt" in output
    assert f"on this machine: .env, {tmp_path}/home/key.json, {tmp_path}/home/.aws/token." in output
