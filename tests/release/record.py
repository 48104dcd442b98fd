"""Record the fixtures. Run this with release 0.8.0 (commit be5c7387) installed, never a later one:

    python -m tests.release.record [NAME ...]

Run it in a checkout of commit b9c2f04e. Later, tests/support imports modules that 0.8.0 lacks, and the
programs no longer pass ``carry_variables``.

The archives hold files that the release wrote, and the JSON files the results it got from them.
The fixtures of an earlier release come from this file as it was in the release after it.
"""

import json
import shutil
import socket
import sys
import tarfile
from pathlib import Path

import shoal
from shoal._support.bucket import Bucket
from tests.release import scenarios, stored_runs

RELEASE = "0.8.0"
FIXTURES = scenarios.FIXTURES / RELEASE
CHECKOUT = Path(shoal.__file__).parents[2]


def save_result(file, name, result):
    path = FIXTURES / f"{file}.json"
    results = json.loads(path.read_text()) if path.exists() else {}
    results[name] = result
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in results.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def save_archive(name):
    """Pack the current directory, with this machine's paths and name removed from the logs."""
    roots = [sys.prefix, CHECKOUT]
    with tarfile.open(FIXTURES / f"{name}.tar.xz", "w:xz") as archive:
        for path in sorted(Path().rglob("*")):
            if path.parts[0] == "programs":
                continue
            if path.suffix in (".json", ".jsonl", ".log", ".sql", ".toml"):
                text = path.read_text().replace(f'"{socket.gethostname()}"', '"localhost"')
                for root in roots:
                    text = text.replace(str(root), ".")
                if text != path.read_text():
                    assert "checkpoints" not in path.parts, f"{path} has a checksum."
                    path.write_text(text)
            if path.is_file():
                assert not any(str(root).encode() in path.read_bytes() for root in roots), path
            archive.add(path, recursive=False)


def download_objects():
    """Keep only what the bucket has: its objects in ./bucket, and their labels."""
    shutil.rmtree("runs")
    shutil.rmtree("out")
    bucket = Bucket(stored_runs.URL)
    bucket.delete("external-files/first_step")  # A resume would get it back.
    labels = {}
    for key in bucket.list():
        Path("bucket", key).parent.mkdir(parents=True, exist_ok=True)
        Path("bucket", key).write_bytes(bucket.read(key)[0])
        if "machine" in (found := bucket.describe(key)[1]):
            labels[key] = found
    Path("labels.json").write_text(json.dumps(labels))


def drop_wrong_values(name, result):
    """Leave out what the release got wrong, so that it does not become the expected result."""
    if name in ("lightning_sharded", "lightning_adapter"):
        for row in result["ranks"][0]["logged"]:
            if row["epoch"] == 1:
                row.pop("loss", None)  # The epoch's mean lacked the batches from before the stop.
    if name.endswith("_adapter"):
        for rank in result["ranks"]:
            del rank["attributes"]  # A callback's attributes travelled only under --adapt.
    if name == "transformers_bucket":
        del result["ranks"][1]["best_checkpoint"]  # It named this worker's own copy.


def record_run(name):
    launch = stored_runs.RUNS[RELEASE][name]
    with stored_runs.working_directory(RELEASE, name), launch.serving():
        launch.run(interrupt=True)
        if launch.crashes:
            launch.run(resume=True, crash=True)
        if launch.is_in_bucket:
            download_objects()
        Path("first_step").unlink()
        Path("interrupt").unlink()
        save_archive(f"stored_{name}")
    with stored_runs.working_directory(RELEASE, name):
        # Without an exact result, two resumes must at least agree.
        if not launch.resumes_exactly:
            stored_runs.unpack(RELEASE, name)
        expected = launch.finish(resume=not launch.resumes_exactly)
    drop_wrong_values(name, expected)
    results = []
    for changes in [{}, *(each for run, each in stored_runs.CHANGES[RELEASE] if run == name)]:
        with stored_runs.working_directory(RELEASE, name):
            stored_runs.unpack(RELEASE, name)
            results.append(stored_runs.resume(RELEASE, name, **changes))
        stored_runs.assert_same_result(results[-1], expected)
        assert results[-1]["first_step"] == results[0]["first_step"] > 1
    drop_wrong_values(name, results[0])
    save_result("stored_runs", name, results[0])
    if name in stored_runs.HISTORIES[RELEASE]:
        with stored_runs.working_directory(RELEASE, name):
            stored_runs.unpack(RELEASE, name)
            save_result("histories", name, stored_runs.read_history())


if __name__ == "__main__":
    if shoal.__version__ != RELEASE:
        sys.exit(f"Expected shoal {RELEASE}, got {shoal.__version__} from {CHECKOUT}.")
    FIXTURES.mkdir(exist_ok=True)
    for name in sys.argv[1:] or stored_runs.RUNS[RELEASE]:
        record_run(name)
