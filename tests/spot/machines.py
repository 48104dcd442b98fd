"""Machines with private, empty disks at equal paths, and the means to pace and disturb their run."""

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

from shoal._support.bucket import Bucket
from shoal._support.bucket_keys import EXTERNAL_FILES, is_framework_checkpoint, is_script_output
from tests.launcher.supervised import until
from tests.whole_result.launch import Program, build_environment

SECONDS = 300
RESTART_SECONDS = 20
# The options of the manual's command, other than those that name a machine's own address and GPUs.
SPOT_COMMAND = "shoal run --auto-resume --run-dir {url} --adapt {framework} --world-size {size}"
# All processes of a machine end with its first one.
_PRIVATE = ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
_BOOT = 'mount --bind "$0" "$1" && cd "$1" && shift && "$@"'


class Cloud:
    """Each machine sees its disk at ``directory / "work"``. All workers wait before :attr:`step`.

    Args:
        inputs: What a machine's image has in its working directory.
    """

    def __init__(self, directory, url, inputs, framework, program, size):
        self.directory = directory
        self.work_dir = directory / "work"
        self.control = directory / "control"
        self.bucket = Bucket(url)
        self.machines = {}
        self.step = 0
        self._inputs = inputs
        self._framework = framework
        self._program = program
        self._size = size
        self.work_dir.mkdir()
        self.control.mkdir()

    def _start(self, name, command, work_dir):
        shutil.copytree(self._inputs, disk := self.directory / f"disk-{name}")
        paths = [Path(__file__).with_name("startup"), Path(sys.prefix, "trl", "site-packages")]
        paths.append(
            Path(__file__).parents[2] / "src"
        )  # The installed shoal may be another tree's.
        variables = {
            "PYTHONPATH": os.pathsep.join(map(str, paths)),
            "SPOT_CONTROL": str(self.control),
            "SPOT_MACHINE": name,
            "HF_HOME": str(self.directory / f"cache-{name}"),
        }
        boot = [*_PRIVATE, "sh", "-c", _BOOT, disk, work_dir]
        with (self.directory / f"{name}.log").open("wb") as log:
            self.machines[name] = subprocess.Popen(
                [*boot, sys.executable, "-m", *command, *self._program],
                env=build_environment(os.environ | variables),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def run_undisturbed(self):
        """Train under torchrun on one machine, and return the directory that has the results."""
        (results := self.directory / "undisturbed").mkdir()
        command = Program([], self._inputs, self._size).build_torchrun_command()
        self._start("undisturbed", command, results)
        self.expect_exit("undisturbed", 0)
        results.rmdir()
        return (self.directory / "disk-undisturbed").rename(results)

    def start(self, name):
        fields = {"url": self.bucket.url, "framework": self._framework, "size": self._size}
        options = ["--workers=1", "--no-report", f"--notice-file={self.control}/notice-{name}"]
        # A held step lasts as long as a new machine's set-up.
        options += [f"--hang-seconds={SECONDS}", "--lease-seconds=6", "--checkpoint-every=1"]
        self._start(name, [*shlex.split(SPOT_COMMAND.format(**fields)), *options], self.work_dir)

    def read_output(self, name):
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def wait_until(self, condition, what, seconds=SECONDS):
        def is_met():
            for name, process in self.machines.items():
                has_left = (self.control / f"notice-{name}").exists()
                assert has_left or not process.poll(), f"Before {what}:\n{self.read_output(name)}"
            return condition()

        until(is_met, what, seconds)

    def _count_waiting(self):
        """Return the size of the last step, once all of its workers wait before the next, and else 0."""
        marks = [path.name.split("-") for path in self.control.glob(f"step-{self.step}-of-*")]
        sizes = [int(size) for _, _, _, size, machine in marks if machine in self.machines]
        return max((size for size in sizes if sizes.count(size) >= size), default=0)

    def advance(self, steps=1):
        for _ in range(steps):
            (self.control / f"allow-{self.step}").mkdir(exist_ok=True)
            self.step += 1
            self.wait_until(
                lambda: any(self.control.glob(f"step-{self.step}-of-*")), f"step {self.step}"
            )

    def add(self, name):
        """Start a machine, and take steps until all machines train."""
        self.start(name)
        # Each step is a chance to join, and the run has only a few.
        while not self._all_wait_within(RESTART_SECONDS):
            self.advance()

    def _all_wait_within(self, seconds):
        deadline = time.monotonic() + seconds

        def all_wait():
            return self._count_waiting() == len(self.machines)

        self.wait_until(
            lambda: all_wait() or time.monotonic() > deadline, "the next chance to join"
        )
        return all_wait()

    def add_after_loss_of_all(self, name):
        """Start a machine, and go back to the step from which it resumes."""
        for mark in (*self.control.glob("step-*"), *self.control.glob("allow-*")):
            mark.rmdir()
        self.start(name)
        self.wait_until(lambda: any(self.control.glob("step-*")), "the resume")
        self.step = int(next(self.control.glob("step-*")).name.split("-")[1])

    def wait_for_uploads(self):
        """A machine that vanishes loses what it has written in its last seconds."""

        def is_current(stored, key, status):
            if is_framework_checkpoint(key):  # A worker's own copy of the best has another size.
                return "last" not in key or stored.time + 1 >= status.st_mtime
            return stored.size_bytes >= status.st_size

        def is_rotated(key):
            """Only rank 0 deletes old checkpoints, so other machines keep their file of random states."""
            return "/rng_state_" in key and f" {key}\n" in (self.control / "uploads").read_text()

        def is_stored():
            objects = self.bucket.list(EXTERNAL_FILES)
            return all(
                key in objects and is_current(objects[key], key, status)
                for name in self.machines
                for key, status in self._list_linked(self.directory / f"disk-{name}")
                if key in objects or not is_rotated(key)
            )

        self.wait_until(is_stored, "the uploads", 60)

    def _list_linked(self, disk):
        for link in disk.glob(f"runs/*/{EXTERNAL_FILES}/**/*"):
            with contextlib.suppress(OSError):  # It is a directory, or its file is gone.
                file = disk / link.readlink().relative_to(self.work_dir)
                yield str(Path(*link.relative_to(disk).parts[2:])), file.stat()

    def vanish(self, *names):
        processes = [self.machines.pop(name) for name in names]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()

    def give_notice(self, name):
        (self.control / f"notice-{name}").touch()
        while (
            self.machines[name].poll() is None and self._count_waiting() != len(self.machines) - 1
        ):
            time.sleep(2)
            if self._count_waiting() != len(self.machines) - 1:
                self.advance()
        self.expect_exit(name, 75)

    def expect_exit(self, name, code):
        assert self.machines[name].wait(SECONDS) == code, self.read_output(name)
        del self.machines[name]

    def finish(self):
        (self.control / "allow-all").mkdir()
        for name in list(self.machines):
            self.expect_exit(name, 0)

    def delete_disks(self):
        for disk in self.directory.glob("disk-*"):
            shutil.rmtree(disk)

    def download(self):
        """Copy the script's files over its inputs, as the manual's command does."""
        shutil.copytree(self._inputs, self.work_dir, dirs_exist_ok=True)
        for key in self.bucket.list(EXTERNAL_FILES):
            self.bucket.download_to(key, self.work_dir / Path(key).relative_to(EXTERNAL_FILES))
        return self.work_dir

    def count_bytes(self):
        """Return the bytes of the script's files that were uploaded, and those that it has written."""

        def read(path):
            return [row.split(" ", 1) for row in path.read_text().splitlines()]

        uploads = read(self.control / "uploads")
        written = 0
        for path in self.control.glob("writes-*"):
            disk = self.directory / path.name.replace("writes", "disk")
            rows = read(path)
            files = {name: disk / name for size, name in rows if size == "new"}
            kept = {name: file.stat().st_size for name, file in files.items() if file.is_file()}
            gone = [(name, int(size)) for size, name in rows if size.isdigit()]
            sizes = dict(gone) | kept
            written += sum(kept.values()) + sum(size for _, size in gone)
            written += sum(sizes.get(name, 0) for size, name in rows if size == "again")
        return sum(int(size) for size, key in uploads if _is_scripts(key)), written

    def close(self):
        self.vanish(*self.machines)


def _is_scripts(key):
    return is_script_output(key) or key.startswith("other_versions/")
