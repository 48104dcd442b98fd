"""``unedited_trainer.py CASE`` stands for a tool: it does not call shoal, and runs under torchrun."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from accelerate import PartialState
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)


class RegroupingTrainer(Trainer):
    """Like GRPO's, it shows what it is only after the base class's constructor."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self._buffered_inputs = None


class CountingTrainer(Trainer):
    """Its own load method makes shoal carry the files of its checkpoints."""

    def _load_from_checkpoint(self, *args, **kwargs):
        super()._load_from_checkpoint(*args, **kwargs)

    def _save_checkpoint(self, *args, **kwargs):
        with Path("saves").open("a") as file:
            print(self.args.process_index, self.state.global_step, file=file)
        super()._save_checkpoint(*args, **kwargs)


def freeze_base(model, case):
    """The test's file ``base`` stands for a download that has changed."""
    seed = int(Path("base").read_text()) if os.path.exists("base") else 0
    torch.manual_seed(dist.get_rank() if case == "random_base" else seed)
    for layer in model.model.layers[0].mlp.children():
        if isinstance(layer, torch.nn.Linear):
            torch.nn.init.normal_(layer.weight, std=0.01).requires_grad_(False)


class Kill(TrainerCallback):
    def on_log(self, args, state, control, **_):
        if args.process_index == 0:  # Axolotl adds its memory use in this way.
            state.log_history[-1]["is_from_rank_zero"] = True

    def on_step_begin(self, args, state, control, **_):
        if args.process_index or not os.path.exists(
            "kill"
        ):  # Only rank 0 may read what it removes.
            return
        if state.global_step == int(Path("kill").read_text()):
            os.remove("kill")
            os.kill(os.getpid(), signal.SIGKILL)


def plan_stop():
    """The test's file ``stop`` preempts the launch after a step, through the means of `shoal check`."""
    if os.path.exists("stop"):
        overrides = json.loads(os.environ["SHOAL_OVERRIDES"])
        overrides["stop_step"] = int(Path("stop").read_text())
        os.environ["SHOAL_OVERRIDES"] = json.dumps(overrides)


def make_data():
    """The texts differ in length, and fill neither an epoch's last step nor its last batch."""
    tokens = torch.randint(1, 16, (35, 8), generator=torch.Generator().manual_seed(0))
    labels = tokens.masked_fill(torch.arange(8) > 1 + torch.arange(35)[:, None] % 6, -100)
    return [{"input_ids": x, "labels": y} for x, y in zip(tokens, labels, strict=True)]


def main(case, *options):
    plan_stop()
    first_rank = int(os.environ["RANK"])
    while (
        case == "stored_rank" and os.path.exists("trained") and not os.path.exists("results.jsonl")
    ):
        time.sleep(0.05)  # The replacement is too late.
    args = TrainingArguments(
        f"out/{time.time_ns()}" if case == "dated" else "out",
        use_cpu=True,
        ddp_broadcast_buffers=True,
        ddp_backend="gloo",
        deepspeed={"zero_optimization": {"stage": 1}} if case == "deepspeed" else None,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        num_train_epochs=2.5,
        learning_rate=0.01,
        logging_steps=1,
        save_steps=2,
        disable_tqdm=True,
    )
    args.warmup_steps = 2 * args.world_size  # Tools derive their settings from the world size.
    state = PartialState()
    own_directory = Path(args.output_dir)
    assert args.parallel_mode.value == "distributed"
    assert args.distributed_state.distributed_type == "MULTI_CPU"  # TRL's device map depends on it.
    ranks = {args.process_index, state.process_index, dist.get_rank()}
    assert len(ranks) == 1 and args.world_size == state.num_processes == dist.get_world_size() == 2
    time.sleep(0.3 * state.is_main_process)
    with args.main_process_first():
        if state.is_main_process:
            Path("prepared").touch()
        assert Path("prepared").exists()
    if case == "dated":  # All of its workers take part, also after the resume.
        with state.split_between_processes(torch.eye(3), apply_padding=True) as rows:
            assert rows.tolist() == torch.eye(3)[[[0, 1], [2, 2]][state.process_index]].tolist()
        own_directory.mkdir(parents=True)
        (own_directory / "arguments.txt").write_text(case)
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    if case.endswith("base"):
        sizes["intermediate_size"] = 2**13
    config = LlamaConfig(vocab_size=16, num_attention_heads=1, initializer_range=0.3, **sizes)
    kinds = {"regrouping": RegroupingTrainer, "counting": CountingTrainer}
    kind = kinds.get(case, Trainer)
    model = LlamaForCausalLM(config)
    if case.endswith("base"):
        freeze_base(model, case)
    trainer = kind(model, args, train_dataset=make_data(), callbacks=[Kill])
    dist.barrier()
    Path("trained").touch()
    trainer.train(resume_from_checkpoint=options[1] if options else None)
    if first_rank == 0:
        Path("saved-by-rank-0").write_text(str(trainer.state.global_step))
    if PartialState().is_main_process:
        (own_directory / "final").touch()
        rows = [row for row in trainer.state.log_history if "loss" in row]
        assert all(row["is_from_rank_zero"] for row in rows)
        losses = [row["loss"] for row in rows]
        weights = torch.cat([value.flatten().float() for value in model.state_dict().values()])
        with Path("results.jsonl").open("a") as file:
            print(json.dumps([losses, weights.tolist()]), file=file)
    dist.barrier()


if __name__ == "__main__":
    main(*sys.argv[1:])
