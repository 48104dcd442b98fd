"""Let a test pace an unedited tool's steps and see their samples, through files in the folder ``control``."""

import json
import os
import runpy
import sys
import time
import zlib
from pathlib import Path
from types import ModuleType

from shoal._support.file_events import unobserved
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


def digest(value):
    if hasattr(value, "items"):
        return zlib.crc32(repr([(name, digest(each)) for name, each in value.items()]).encode())
    if isinstance(value, list):
        return list(map(digest, value))
    return value.tolist() if hasattr(value, "tolist") else value


def list_samples(batch):
    """Return a digest of each text, without its padding."""
    if isinstance(batch, list):
        return digest(batch)
    samples = []
    for name in [name for name in batch if name.endswith("input_ids")]:
        masks = batch.get(name.replace("input_ids", "attention_mask"))
        for row, tokens in enumerate(batch[name]):
            text = tokens if masks is None else tokens[masks[row].bool()]
            samples.append(digest({name: text}))
    return samples


def record_batches(module):
    """Append a rank's batches and rate to ``trained.jsonl`` once their step has been applied."""
    training_step = module.Trainer.training_step
    on_step_end = module.DefaultFlowCallback.on_step_end
    rows = []

    def note_and_train(trainer, model, inputs, *args, **kwargs):
        rate = trainer.optimizer.param_groups[0]["lr"]
        data = {"batch": digest(inputs), "samples": list_samples(inputs)}
        rows.append({**data, "rate": rate, "size": trainer.args.world_size})
        return training_step(trainer, model, inputs, *args, **kwargs)

    def write_and_end(callback, args, state, control, **kwargs):
        # shoal would take the file for a log, and cut out a step that is repeated.
        with unobserved(), (CONTROL / "trained.jsonl").open("a") as file:
            file.write(
                "".join(json.dumps({"step": state.global_step, **row}) + "\n" for row in rows)
            )
        rows.clear()
        return on_step_end(callback, args, state, control, **kwargs)

    module.Trainer.training_step = note_and_train
    module.DefaultFlowCallback.on_step_end = write_and_end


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
after_import("transformers.trainer", record_batches)
