"""The CPU time from a script to its advice, in trainings of that script. The target is at most 25.

The script is ``examples/finetune_gpt2.py`` with a small random GPT-2, and the goal is the loss that it
has after three quarters of its epochs. Its learning rate is far too low for that model, which makes
tuned trials short. A script that is already tuned costs more.
"""

from __future__ import annotations

import re
import resource
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.pairing import paired

GROUPS = ("gpt2",)
SCRIPT = Path(__file__).parents[1] / "examples" / "finetune_gpt2.py"


def write_model(directory: Path) -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({byte: i for i, byte in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(directory)
    config = GPT2Config(vocab_size=256, n_positions=16, n_embd=32, n_layer=1, n_head=2)
    config.bos_token_id = config.eos_token_id = 0
    GPT2LMHeadModel(config).save_pretrained(directory)


def measure(directory: str, *command: str) -> tuple[float, str]:
    """Return a Python command's CPU seconds, with those of its children, and its output."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    output = subprocess.check_output([sys.executable, *command], cwd=directory, text=True)
    print(shlex.join(command), output, sep="\n", file=sys.stderr)
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before, output


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    epochs = 4 if quick else 12
    arguments = ["--model=model", "--block-tokens=16", "--max-blocks=3000", f"--epochs={epochs}"]
    with TemporaryDirectory() as directory:
        write_model(Path(directory, "model"))
        training, output = measure(directory, str(SCRIPT), *arguments)
        goal = re.findall(r"validation loss (\S+)", output)[epochs * 3 // 4 - 1]
        command = ["-m", "shoal", "study", "run", str(SCRIPT), f"--goal=loss<{goal}", "--out=study"]
        study, _ = measure(directory, *command, "--processes=1", "--", *arguments)
        advice, _ = measure(directory, "-m", "shoal", "advise", "study", "--no-report")
    return [paired("gpt2", "CPU seconds", [study + advice], [training], peer="training").as_dict()]
