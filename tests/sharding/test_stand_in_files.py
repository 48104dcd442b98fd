"""What a script saves from stand-ins for the weights does not outlast the step."""

import shutil

import torch

from shoal.launcher.worker.stand_in_files import StandInGuard


def test_saves_and_deletions_are_taken_back(tmp_path):
    for name in "old", "draft":
        (tmp_path / name).mkdir()
    good = {"best.pt", "last.pt", "old/model.pt"}
    for name in good:
        torch.save("good", tmp_path / name)
    guard = StandInGuard(tmp_path / "run", 0.0, "w0")
    guard.begin()
    try:
        for name in "best.pt", "new.pt", "temporary.pt", "draft/model.pt":
            torch.save("invalid", tmp_path / name)
        (tmp_path / "temporary.pt").replace(tmp_path / "last.pt")
        (tmp_path / "draft").rename(tmp_path / "newest")
        shutil.rmtree(tmp_path / "old")
    finally:
        guard.end()
    shutil.rmtree(tmp_path / "run")
    found = {str(path.relative_to(tmp_path)): torch.load(path) for path in tmp_path.rglob("*.pt")}
    assert found == dict.fromkeys(good, "good")
