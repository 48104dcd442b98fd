"""Let the scenario pace the workers' steps, and count the bytes that are written and uploaded.

The marks are directories, because shoal would upload a file that a worker writes.
"""

import functools
import os
import runpy
import time
from pathlib import Path

from shoal._support.import_watch import after_import

runpy.run_path(str(Path(__file__).parents[2] / "startup" / "sitecustomize.py"), run_name=__name__)
CONTROL = Path(os.environ["SPOT_CONTROL"])
MACHINE = os.environ["SPOT_MACHINE"]


def mark(name):
    (CONTROL / name).mkdir(exist_ok=True)


def wait_before(step, size):
    mark(f"step-{step}-of-{size}-{MACHINE}")
    while not ((CONTROL / f"allow-{step}").exists() or (CONTROL / "allow-all").exists()):
        time.sleep(0.02)


def pace_trainer(module):
    begin_step = module.CallbackHandler.on_step_begin

    def wait_and_begin(handler, args, state, *others, **options):
        wait_before(state.global_step, args.world_size)
        return begin_step(handler, args, state, *others, **options)

    module.CallbackHandler.on_step_begin = wait_and_begin


def admit_joiners_at_once(module):
    """Gathering them would take minutes."""
    module.MAX_RESTART_SHARE = 1.0


def pace_lightning(module):
    begin_step = module.Training._begin_step

    def wait_and_begin(training):
        wait_before(training._trainer.global_step, training._trainer.world_size)
        return begin_step(training)

    module.Training._begin_step = wait_and_begin


def count_uploads(module):
    upload = module.Bucket.upload

    def count_and_upload(bucket, key, content, *labels):
        size = len(content) if isinstance(content, bytes) else os.fstat(content.fileno()).st_size
        with (CONTROL / "uploads").open("a") as file:
            file.write(f"{size} {key}\n")
        return upload(bucket, key, content, *labels)

    module.Bucket.upload = count_and_upload


def hold_back_checkpoints(module):
    upload = module.RunUploader._upload_checkpoints

    def upload_unless_held(uploader):
        if not (CONTROL / "hold-checkpoints").exists():
            upload(uploader)

    module.RunUploader._upload_checkpoints = upload_unless_held


def record_writes(_module):
    """Note each file that the tool writes, and its size before it goes. shoal's copies do not count."""
    from shoal._support.file_events import Action, add_observer

    counted, changed, log = set(), set(), CONTROL / f"writes-{MACHINE}"

    @functools.cache
    def list_written(_pid):
        """A restarted rank removes what its predecessors have written."""
        rows = log.read_text().splitlines() if log.exists() else []
        return {row.removeprefix("new ") for row in rows if row.startswith("new ")}

    def record(change):
        path, source = change.path, str(change.source)
        if not path.is_relative_to(Path.cwd()) or change.action is Action.CREATE:
            return
        name = str(path.relative_to(Path.cwd()))
        if name.startswith("runs/") or "/." in f"/{name}" or "/." in source:
            return
        written = list_written(os.getpid())
        with log.open("a") as file:
            if change.action is not Action.WRITE and name in written and path.is_file():
                status = path.stat()
                if (name, status.st_mtime_ns) not in counted:  # A failed rename precedes a copy.
                    counted.add((name, status.st_mtime_ns))
                    file.write(f"{status.st_size} {name}\n")
            if name in written and name not in changed and not path.exists():
                file.write(f"again {name}\n")  # A restart has taken it back.
            changed.add(name)
            if change.action is Action.REMOVE:
                written.discard(name)
            elif name not in written:
                written.add(name)
                file.write(f"new {name}\n")

    add_observer(record)


if MACHINE != "undisturbed":
    after_import("shoal.trainers.lightning.training", pace_lightning)
    after_import("transformers.trainer_callback", pace_trainer)
    after_import("shoal.launcher.supervisor.trainer_sizes", admit_joiners_at_once)
    after_import("shoal.trainers.files", record_writes)
    after_import("shoal._support.bucket", count_uploads)
    after_import("shoal.launcher.storage.bucket.mirror", hold_back_checkpoints)
