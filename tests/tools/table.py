"""The tools and their commands. The manual shows the same ones."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Tool:
    """A released tool.

    Attributes:
        environment: Where `make test-tools` installs it. Those in ``ADDITIONS`` extend the tests' own.
        program: What follows the options of `shoal run` or torchrun in the manual.
        arguments: Further ones, which the manual leaves to the reader.
        keeps_size: Its trainer keeps batches between steps, so a run cannot be resized.
    """

    name: str
    environment: str
    program: str
    arguments: str = ""
    keeps_size: bool = False


ADDITIONS = ("trl", "sentence-transformers")
SWIFT_ARGUMENTS = (
    "--model_type llama --template default --torch_dtype float32 --use_cpu true --ddp_backend gloo "
    "--lora_dropout 0.1 --split_dataset_ratio 0.08 --num_train_epochs 4 --learning_rate 0.001 "
    "--per_device_train_batch_size 2 --gradient_accumulation_steps 2 --save_steps 8 "
    "--save_total_limit 2 --logging_steps 4 --dataloader_num_workers 0 --check_model false"
)
TOOLS = (
    Tool("trl_sft", "trl", "-m trl.scripts.sft --config sft.yaml"),
    Tool("trl_dpo", "trl", "-m trl.scripts.dpo --config dpo.yaml"),
    Tool("trl_grpo", "trl", "-m trl.scripts.grpo --config grpo.yaml", keeps_size=True),
    Tool("llamafactory", "llamafactory", "-m llamafactory.launcher llamafactory.yaml"),
    Tool(
        "swift",
        "swift",
        "-m swift.cli.sft --model model --dataset data/instructions.json --output_dir out",
        SWIFT_ARGUMENTS,
    ),
    Tool("axolotl", "axolotl", "-m axolotl.cli.train axolotl.yaml"),
    Tool("sentence_transformers", "sentence-transformers", "embeddings.py"),
)
