"""TRL's unedited ``sft``, or a Lightning script, on a Llama, with and without kills.

After a kill, torchrun restarts both workers from the tool's last checkpoint. shoal has ``--adapt``, and the
tool saves only at its end.
"""

from __future__ import annotations

import json
import random
import re
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from benchmarks.launch import scratch_directory
from benchmarks.whole_job.command import SHOAL, TORCHRUN, measure_command

STEPS = 48
LOCAL_BATCH = 2
SAMPLE_TOKENS = 64
VOCABULARY = 32_000
KILL_AFTER_SHARES = (0.27, 0.52, 0.79)
"""Of the steps. A kill comes in the middle of the next one."""


@dataclass(frozen=True)
class Tuning:
    """The sizes of a Llama, and the tool's options that say what it trains."""

    sizes: dict[str, int]
    options: tuple[str, ...]
    framework: str = "transformers"


LORA = Tuning(
    {"hidden_size": 1024, "intermediate_size": 2816, "num_hidden_layers": 26}, ("--use_peft",)
)
"""400 M parameters."""
FULL = Tuning({"hidden_size": 384, "intermediate_size": 1024, "num_hidden_layers": 4}, ())
"""31 M parameters."""
LIGHTNING_LORA = Tuning(LORA.sizes | {"num_hidden_layers": 10}, LORA.options, "lightning")
"""194 M parameters."""
LIGHTNING_FULL = replace(FULL, framework="lightning")

_RESUMING_SCRIPT = Path(__file__).with_name("resuming_sft.py")
_LIGHTNING_SCRIPT = Path(__file__).with_name("lightning_sft.py")
_OFFLINE = ("DO_NOT_TRACK", "HF_HUB_DISABLE_TELEMETRY", "HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE")
_LOGGED_EPOCH = re.compile(r"'loss'.*'epoch': '?([\d.]+)'?}")


def write_inputs(tuning: Tuning, directory: Path, steps: int) -> None:
    """Write a model with random weights, its tokenizer, and the data of one epoch."""
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    special = {"unk_token": "<unk>", "eos_token": "</s>", "pad_token": "<pad>"}
    words = [f"w{number}" for number in range(VOCABULARY - len(special))]
    numbers = {word: number for number, word in enumerate([*special.values(), *words])}
    tokenizer = Tokenizer(models.WordLevel(numbers, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(
        directory / "model"
    )
    torch.manual_seed(0)
    config = LlamaConfig(vocab_size=VOCABULARY, num_attention_heads=16, **tuning.sizes)
    LlamaForCausalLM(config).save_pretrained(directory / "model")
    generator = random.Random(0)
    texts = (generator.choices(words, k=SAMPLE_TOKENS - 1) for _ in range(2 * LOCAL_BATCH * steps))
    (directory / "data").mkdir()
    (directory / "data/train.json").write_text(json.dumps([{"text": " ".join(t)} for t in texts]))


class _Progress:
    """Follows the tool's log, and kills a worker at the ``kill_after`` steps."""

    def __init__(self, log: Path, steps: int, kill_after: list[int]) -> None:
        self.times: list[float] = []
        self.kill_after = kill_after
        self._log = log
        self._steps = steps

    def poll(self, launcher: Any) -> None:
        epochs = _LOGGED_EPOCH.findall(self._log.read_text(errors="replace"))
        step = max((round(float(epoch) * self._steps) for epoch in epochs), default=0)
        self.times += [time.time()] * (step - len(self.times))
        if self.kill_after and step >= self.kill_after[0]:
            half_step_seconds = (self.times[1] - self.times[0]) / 2
            if time.time() >= self.times[self.kill_after[0] - 1] + half_step_seconds:
                del self.kill_after[0]
                _kill_older_worker(launcher)


def _kill_older_worker(launcher: Any) -> None:
    """The workers are the two largest processes."""
    workers = sorted(launcher.children(recursive=True), key=lambda each: each.memory_info().rss)[
        -2:
    ]
    min(workers, key=lambda each: (each.create_time(), each.pid)).kill()


def _build_program(tuning: Tuning, inputs: Path, save_steps: int) -> list[str]:
    """With ``save_steps``, the program saves and resumes by itself."""
    saves = f"--save_steps={save_steps}"
    if tuning.framework == "lightning":
        return [
            str(_LIGHTNING_SCRIPT),
            str(inputs),
            f"--batch={LOCAL_BATCH}",
            saves,
            *tuning.options,
        ]
    arguments = [
        *(f"--model_name_or_path={inputs / 'model'}", f"--dataset_name={inputs / 'data'}"),
        *("--output_dir=out", *tuning.options, "--use_cpu", "--bf16=false", "--num_train_epochs=1"),
        *(f"--per_device_train_batch_size={LOCAL_BATCH}", "--gradient_checkpointing=false"),
        *("--ddp_find_unused_parameters=false", "--logging_steps=1", "--disable_tqdm=true"),
    ]
    if save_steps:
        return [str(_RESUMING_SCRIPT), *arguments, saves, "--save_total_limit=2"]
    return ["-m", "trl.scripts.sft", *arguments]


def measure(
    tuning: Tuning,
    inputs: Path,
    steps: int,
    side: str,
    _pair: int,
    *,
    has_kills: bool = False,
    save_steps: int = 0,
) -> dict[str, float]:
    """``save_steps`` applies only to torchrun."""
    program = _build_program(tuning, inputs, 0 if side == "shoal" else save_steps)
    if side == "shoal":
        command = [*SHOAL, f"--adapt={tuning.framework}", *program]
    else:
        command = [*TORCHRUN, f"--max-restarts={len(KILL_AFTER_SHARES) * has_kills}", *program]
    kill_after = [round(share * steps) for share in KILL_AFTER_SHARES if has_kills]
    with scratch_directory() as out:
        variables = {**dict.fromkeys(_OFFLINE, "1"), "HF_HOME": str(out / "cache")}
        if has_kills:  # See benchmarks/elastic/torchrun_job.py.
            variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        progress = _Progress(out / "log", steps, kill_after)
        result = measure_command(
            command, out, variables, lambda: progress.times, steps, progress.poll
        )
        if progress.kill_after or not any(out.glob("out/*.safetensors")):
            raise RuntimeError(f"{side} ended before its kills, or without its model. See {out}.")
        return result
