"""Record the fixtures. Run this with release 0.7.0 (commit 161bf3a4) installed, never a later one:

    python -m tests.release.record

The archives hold files that the release wrote, and the JSON files the results it got from them.
The fixtures of an earlier release come from this file as it was in the release after it.
"""

import contextlib
import json
import shutil
import socket
import sys
import tarfile
import tempfile
from pathlib import Path

import shoal
from shoal._support.bucket import Bucket
from tests.release import scenarios, stored_runs
from tests.release.scenarios import PROGRAMS

RELEASE = "0.7.0"
FIXTURES = scenarios.FIXTURES / RELEASE
CHECKOUT = Path(shoal.__file__).parents[2]


@contextlib.contextmanager
def scratch_directory(archive=None):
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        if archive:
            scenarios.extract(FIXTURES / archive)
        yield


def save_result(name, result):
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in result.items()]
    (FIXTURES / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def save_archive(name, compression="gz"):
    """Pack the current directory, with this machine's paths and name removed from the logs."""
    roots = [Path.cwd(), PROGRAMS, sys.prefix, CHECKOUT]
    with tarfile.open(FIXTURES / f"{name}.tar.{compression}", f"w:{compression}") as archive:
        for path in sorted(Path().rglob("*")):
            if "__pycache__" in path.parts:
                continue
            if path.suffix in (".json", ".jsonl", ".log", ".sql", ".toml"):
                text = path.read_text().replace(f'"{socket.gethostname()}"', '"localhost"')
                for root in roots:
                    text = text.replace(str(root), ".")
                path.write_text(text)
            if path.is_file():
                # A bucket names files by their content, which for Lightning has the scratch directory.
                absent = roots[1:] if path.match("checkpoints/files/*") else roots
                assert not any(str(root).encode() in path.read_bytes() for root in absent), path
            archive.add(path, recursive=False)


def download_objects():
    """Keep only what the bucket has, in ./bucket."""
    shutil.rmtree("runs")
    bucket = Bucket(stored_runs.URL)
    for key in bucket.list():
        Path("bucket", key).parent.mkdir(parents=True, exist_ok=True)
        Path("bucket", key).write_bytes(bucket.read(key)[0])


def record_stored_runs():
    results, histories = {}, {}
    for name, launch in stored_runs.RUNS[RELEASE].items():
        with scratch_directory(), launch.serving():
            launch.run(interrupt=True)
            if launch.crashes:
                launch.run(resume=True, crash=True)
            if launch.is_in_bucket:
                download_objects()
            Path("first_step").unlink()
            save_archive(f"stored_{name}", "xz")
        with scratch_directory():
            # Without an exact result, two resumes must at least agree.
            if not launch.resumes_exactly:
                stored_runs.unpack(RELEASE, name)
            expected = launch.finish(resume=not launch.resumes_exactly)
        for changes in [{}, *(each for run, each in stored_runs.CHANGES[RELEASE] if run == name)]:
            with scratch_directory():
                stored_runs.unpack(RELEASE, name)
                result = stored_runs.resume(RELEASE, name, **changes)
            # A result that the release got wrong must not become the expected one.
            stored_runs.assert_same_result(result, expected)
            assert result["first_step"] == results.setdefault(name, result)["first_step"] > 1
        if name in stored_runs.HISTORIES[RELEASE]:
            with scratch_directory(f"stored_{name}.tar.xz"):
                histories[name] = stored_runs.read_history()
    save_result("stored_runs", results)
    save_result("histories", histories)


if __name__ == "__main__":
    if shoal.__version__ != RELEASE:
        sys.exit(f"Expected shoal {RELEASE}, got {shoal.__version__} from {CHECKOUT}.")
    FIXTURES.mkdir(exist_ok=True)
    recorders = {name[7:]: value for name, value in globals().items() if name.startswith("record_")}
    for name in sys.argv[1:] or recorders:
        recorders[name]()
