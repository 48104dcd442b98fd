"""Let a test pace an unedited tool's steps, through files in the folder ``control``."""

import os
import runpy
import sys
import time
from pathlib import Path

from shoal._support.import_watch import after_import

runpy.run_path(str(Path(__file__).parents[2] / "startup" / "sitecustomize.py"), run_name=__name__)
CONTROL = Path("control").resolve()
if (
    "CUDA_STAND_IN_GPUS" in os.environ
):  # It cannot run the kernels that Triton or a hub would supply.
    sys.modules["triton"] = None
    os.environ["USE_HUB_KERNELS"] = "NO"


def wait_at_each_step(module):
    def on_step_begin(_callback, args, state, control, model, **_):
        devices = {str(parameter.device) for parameter in model.parameters()}
        (CONTROL / f"device-{os.getpid()}").write_text(" ".join(devices))
        (CONTROL / f"step-{state.global_step}-rank-{args.process_index}").write_text(
            str(os.getpid())
        )
        while (CONTROL / f"hold-{state.global_step}").exists():
            time.sleep(0.02)
        if (CONTROL / "slow").exists():
            time.sleep(0.5)

    module.DefaultFlowCallback.on_step_begin = on_step_begin


def report_readiness(module):
    join = module.TrainerRun.join

    def report_and_join(*args, **kwargs):
        (CONTROL / f"ready-{os.getpid()}").touch()
        return join(*args, **kwargs)

    module.TrainerRun.join = report_and_join


def wait_for_gloo(module):
    """torch can deadlock if a group ends while Gloo's thread still frees the last collective's tensors."""
    destroy = module.destroy_process_group

    def wait_and_destroy(*args, **kwargs):
        time.sleep(1)
        return destroy(*args, **kwargs)

    module.destroy_process_group = wait_and_destroy


if "TORCHELASTIC_ERROR_FILE" in os.environ:  # a worker of torchrun
    after_import("torch.distributed", wait_for_gloo)
after_import("transformers.trainer_callback", wait_at_each_step)
after_import("shoal.integrations.base", report_readiness)
