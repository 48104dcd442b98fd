"""Run a tool on spot machines, compare the bucket with an undisturbed run, and report the uploaded bytes.

It needs ``weed`` and ``unshare``, and moves into a network that has only loopback.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from shoal.check.files.tolerances import differ_in_figures, get_last_name, is_random_state_file
from tests.launcher.bucket.server import BUCKET, serve_s3
from tests.spot.machines import Cloud
from tests.whole_result.accepted import FOLLOW_THE_SIZE
from tests.whole_result.comparison import compare_runs
from tests.whole_result.launch import ISOLATE, build_environment

# With this padding and this evaluation batch, TRL's own counts and means of an evaluation are equal under
# torchrun at each size.
TRL = (
    "-m trl.scripts.sft --config sft.yaml --num_train_epochs 6 --use_peft --lora_dropout 0 "
    "--lora_r 64 --load_best_model_at_end --report_to tensorboard "
    "--pad_to_multiple_of 32 --per_device_eval_batch_size 6"
)
TOOLS = {"lightning": ("lightning", ["lightning_project.py"]), "trl": ("transformers", TRL.split())}
WARNING = re.compile(r"shoal(:? )(warning|error)|src/shoal/\S+\.py:\d+: ", re.IGNORECASE)
LOST_SUPERVISOR = "The supervisor is unreachable"


def create_inputs(tool, directory):
    if tool == "trl":
        from tests.tools.workspace import create_workspace, write_model

        create_workspace(directory)
        write_model(directory / "model", width=256)
    else:
        directory.mkdir()
        shutil.copy(Path(__file__).with_name("lightning_project.py"), directory)


def replace_first_machine(cloud, names, replacement):
    """It has written the best checkpoint by then."""
    for name in names:
        cloud.add(name)
    cloud.advance(max(0, 14 - cloud.step))
    cloud.wait_for_uploads()
    cloud.vanish(names[0])
    cloud.advance(2)
    cloud.add(replacement)


def disturb_fully(cloud):
    replace_first_machine(cloud, "abc", "d")
    cloud.advance(3)
    cloud.give_notice("d")  # It has started as rank 0, so it is the primary.
    cloud.advance(2)
    cloud.wait_until(lambda: cloud.bucket.list("checkpoints"), "a checkpoint")
    (cloud.control / "hold-checkpoints").touch()
    cloud.advance(9)  # The tool saves again, and the resume goes back behind that.
    cloud.wait_for_uploads()
    lost_at = cloud.step
    cloud.vanish(*cloud.machines)
    (cloud.control / "hold-checkpoints").unlink()
    cloud.add_after_loss_of_all("e")
    assert 0 < cloud.step < lost_at, (cloud.step, lost_at)
    cloud.add("f")
    cloud.add("g")


def lose_start(cloud):
    """The only machine vanishes before the run's first checkpoint, after the tool's own."""
    (cloud.control / "hold-checkpoints").touch()
    cloud.add("a")
    cloud.advance(14)
    cloud.wait_for_uploads()
    cloud.vanish("a")
    (cloud.control / "hold-checkpoints").unlink()
    cloud.add_after_loss_of_all("b")
    assert "training starts at step 0" in cloud.read_output("b")


def is_one_ranks(difference):
    """``Trainer`` saves each present rank's generators, and ends its ``train_loss`` with rank 0's losses."""
    name = get_last_name(difference).removeprefix("train/")
    return is_random_state_file(difference) or (
        name == "train_loss" and differ_in_figures(difference)
    )


def check_messages(cloud):
    outputs = [cloud.read_output(path.stem) for path in sorted(cloud.directory.glob("*.log"))]
    lines = [line for output in outputs for line in output.splitlines()]
    command = [sys.executable, "-m", "shoal", "status", cloud.bucket.url, "--json"]
    status = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    faults = [line for line in lines if WARNING.search(line) and LOST_SUPERVISOR not in line]
    for label in ("model", "best_checkpoint", "files"):
        line = f"{label.replace('_', ' ')}: {status['results'].get(label)}"
        print(line)
        if line not in lines:
            faults.append(f"No machine has printed `{line}`.")
    return faults


def main(arguments):
    directory = arguments.output.resolve()
    (directory / "store").mkdir(parents=True)
    create_inputs(arguments.tool, directory / "inputs")
    url, size = f"s3://{BUCKET}/first", 2 if arguments.short else 3
    with serve_s3(directory / "store"):
        cloud = Cloud(directory, url, directory / "inputs", *TOOLS[arguments.tool], size)
        with contextlib.closing(cloud):
            reference = cloud.run_undisturbed()
            if arguments.short:
                replace_first_machine(cloud, "ab", "c")
            elif arguments.lost_start:
                lose_start(cloud)
            else:
                disturb_fully(cloud)
            cloud.finish()
        uploaded, written = cloud.count_bytes()
        cloud.delete_disks()
        faults = check_messages(cloud)
        # An empty directory has no object.
        results = cloud.download()
    comparison = compare_runs(reference, results, accept=FOLLOW_THE_SIZE, ignore=["control"])
    faults += [str(each) for each in comparison.differences if not is_one_ranks(each)]
    print(f"Compared {len(comparison.compared)} files.")
    print(f"Uploaded {uploaded:,} bytes for {written:,} written: {uploaded / written:.2f}.")
    print(*faults, f"Faults: {len(faults)}", sep="\n")
    return bool(faults)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.spot", description=__doc__)
    parser.add_argument("tool", choices=TOOLS)
    parser.add_argument("output", type=Path, help="a new directory for the machines and their logs")
    parser.add_argument(
        "--short", action="store_true", help="two machines, of which one is replaced"
    )
    parser.add_argument(
        "--lost-start", action="store_true", help="the run goes back to step 0 on a new machine"
    )
    parsed = parser.parse_args()
    if "SPOT_IS_ISOLATED" not in os.environ:
        command = [*ISOLATE, sys.executable, "-m", "tests.spot", *sys.argv[1:]]
        os.execvpe(command[0], command, build_environment(os.environ) | {"SPOT_IS_ISOLATED": "1"})
    sys.exit(main(parsed))
