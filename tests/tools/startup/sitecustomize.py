"""Let a test pace an unedited tool's steps, through files in the folder ``control``."""

import os
import runpy
import sys
import time
from pathlib import Path
from types import ModuleType

from shoal._support.import_watch import after_import

runpy.run_path(str(Path(__file__).parents[2] / "startup" / "sitecustomize.py"), run_name=__name__)
CONTROL = Path("control").resolve()


def register_8_bit_update(package):
    """bitsandbytes has this update in plain torch too, but registers that only for CPUs."""
    update = package.backends.cpu.ops._optimizer_update_8bit_blockwise_cpu
    package._ops.register_kernel("bitsandbytes::optimizer_update_8bit_blockwise", "cuda")(update)


# The stand-in cannot run the kernels that Triton, a hub or bitsandbytes would supply.
if "CUDA_STAND_IN_GPUS" in os.environ:
    sys.modules["triton"] = None
    os.environ["USE_HUB_KERNELS"] = "NO"
    # bitsandbytes then uses its operators in plain torch, which it would otherwise try to compile.
    sys.modules["bitsandbytes.backends.cuda.ops"] = ModuleType("ops")
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    after_import("bitsandbytes", register_8_bit_update)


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


def skip_peer_check(module):
    """Axolotl asks CUDA about its GPUs even for a run on CPUs, which fails without a driver."""
    module.check_cuda_p2p_support = lambda: True


after_import("axolotl.utils.environment", skip_peer_check)
if "TORCHELASTIC_ERROR_FILE" in os.environ:  # a worker of torchrun
    after_import("torch.distributed", wait_for_gloo)
after_import("transformers.trainer_callback", wait_at_each_step)
after_import("shoal.integrations.shared.run", report_readiness)
