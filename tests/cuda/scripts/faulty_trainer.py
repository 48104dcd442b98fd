"""A ``Trainer`` with dropout, accumulation and a best model, which injects the faults in ``FAULTS``.

A fault is ``RANK:STEP:PLACE:ACTION``, and happens once. An action is ``kill``, ``raise``, ``term``, ``stop``
or a new size. Files whose names begin with a dot tell the test what has happened.
"""

import ctypes
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
from transformers import (
    HfArgumentParser,
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

RANK = os.environ["RANK"]


def visit(step, place):
    for fault in os.environ.get("FAULTS", "").split():
        if fault.startswith(f"{RANK}:{step}:{place}:") and not Path(f".fired-{fault}").exists():
            Path(f".fired-{fault}").touch()
            inject(fault.rpartition(":")[2])


def inject(action):
    if action == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif action == "raise":
        raise torch.OutOfMemoryError("CUDA out of memory.")
    elif action == "term":
        os.kill(os.getpid(), signal.SIGTERM)
    else:
        has_signal = threading.Event()
        handler = signal.signal(signal.SIGTERM, lambda *_: has_signal.set())
        if action == "stop":
            os.kill(int(Path(".launcher").read_text()), signal.SIGTERM)
        else:
            subprocess.Popen([sys.executable, "-m", "shoal", "resize", "run", action])
        while not has_signal.is_set():
            time.sleep(0.05)
        signal.signal(signal.SIGTERM, handler)
        signal.raise_signal(signal.SIGTERM)


def note(name, value):
    with open(f".{name}-{os.getpid()}", "a") as file:
        print(json.dumps(value), file=file)


def note_contexts(*_):
    if read := getattr(ctypes.CDLL(None), "stand_in_read_context_mask", None):
        note("contexts", [int(RANK), read()])


def exit_with_note(code, end=os._exit):
    note_contexts()
    end(code)


class Faults(TrainerCallback):
    def on_substep_end(self, args, state, control, **_):
        visit(state.global_step + 1, "pass")

    def on_optimizer_step(self, args, state, control, optimizer, **_):
        rate = optimizer.param_groups[0]["lr"]
        if RANK == "0":
            note("updates", [state.global_step + 1, args.world_size, rate])
        visit(state.global_step + 1, "update")

    def on_prediction_step(self, args, state, control, **_):
        visit(state.global_step, "evaluation")


def visit_hook(name):
    return lambda self, args, state, control, **_: visit(state.global_step, name)


hooks = {name: visit_hook(name) for name in vars(TrainerCallback) if name.startswith("on_")}
HookFaults = type("HookFaults", (TrainerCallback,), hooks)


class Tool(Trainer):
    def training_step(self, model, inputs, *arguments):
        note("samples", [self.state.global_step + 1, inputs["input_ids"][:, 0].tolist()])
        return super().training_step(model, inputs, *arguments)

    def compute_loss(self, model, inputs, return_outputs=False, **more):
        result = super().compute_loss(model, inputs, return_outputs, **more)
        if return_outputs:
            return result
        step = self.state.global_step + 1
        if self.accelerator.sync_gradients:  # The other ranks go on, and wait in the sum.
            result.register_hook(lambda _: visit(step, "sum"))
        return result * 1e3 if self.args.fp16 and step in (1, 4, 5) else result

    def _save_optimizer_and_scheduler(self, directory):
        if directory.startswith("out"):
            visit(self.state.global_step, "save")
        super()._save_optimizer_and_scheduler(directory)


os._exit = exit_with_note
parser = HfArgumentParser(TrainingArguments)
parser.add_argument("--dropout", type=float, default=0.1)
parser.set_defaults(
    output_dir="out",
    max_steps=8,
    per_device_train_batch_size=2,
    per_device_eval_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=0.01,
    adam_epsilon=1e-3,
    logging_steps=2,
    eval_strategy="steps",
    eval_steps=4,
    save_steps=4,
    load_best_model_at_end=True,
    disable_tqdm=True,
)
if "--deepspeed" in sys.argv:
    import deepspeed

    deepspeed.ops.__compatible_ops__ = {}  # Its shared-memory kernel would take a minute to compile.
args, options = parser.parse_args_into_dataclasses()
torch.manual_seed(0)
sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
config = LlamaConfig(**sizes, num_attention_heads=2, attention_dropout=options.dropout)
model = LlamaForCausalLM(config)
rows = torch.randint(8, (56, 8))
rows[:, 0] = torch.arange(56)  # A row's first token is its number.
texts = [{"input_ids": row, "labels": row} for row in rows]
trainer = Tool(
    model, args, train_dataset=texts[:48], eval_dataset=texts[48:], callbacks=[Faults, HookFaults]
)
trainer.train()
trainer.save_model()
trainer.save_state()
note_contexts()
trainer.accelerator.end_training()
