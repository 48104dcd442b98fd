"""Changes to the training script."""

import os

from shoal.launcher.notices import ScriptChangeWatcher


def test_each_script_change_is_reported_once(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("one")
    watch = ScriptChangeWatcher(script)
    at_start = watch.sha256
    assert watch.poll(0.0) is None
    script.write_text("one")  # saved without changes
    os.utime(script, (1, 1))
    assert watch.poll(2.0) is None
    script.write_text("another")
    assert watch.poll(2.5) is None  # polled too recently
    row = watch.poll(2.5, force=True)
    assert "train.py has changed since the start" in row["text"]
    assert (row["sha256_at_start"], row["sha256"] == at_start[:16]) == (at_start[:16], False)
    assert watch.poll(4.0) is None
    script.unlink()
    assert "no longer readable" in watch.poll(6.0)["text"]
    script.write_text("one")
    assert "restored" in watch.poll(8.0)["text"]
    assert watch.poll(10.0) is None
