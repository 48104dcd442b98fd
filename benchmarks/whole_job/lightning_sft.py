"""An unedited Lightning script that tunes the Llama of ``tool.py``. It resumes if it has a checkpoint."""

import argparse
import json
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

parser = argparse.ArgumentParser()
parser.add_argument("inputs", type=Path)
parser.add_argument("--batch", type=int, required=True)
parser.add_argument("--use_peft", action="store_true")
parser.add_argument("--save_steps", type=int, default=0)
args = parser.parse_args()


class Tuner(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.strict_loading = False
        self.model = AutoModelForCausalLM.from_pretrained(args.inputs / "model").train()
        if args.use_peft:
            self.model = get_peft_model(self.model, LoraConfig(r=16, lora_dropout=0.05))

    def training_step(self, batch):
        loss = self.model(input_ids=batch, labels=batch, use_cache=False).loss
        self.log("loss", loss)
        return loss

    def on_train_batch_end(self, outputs, *_):
        epoch = self.global_step / self.trainer.max_steps
        self.print({"loss": outputs["loss"].item(), "epoch": epoch}, flush=True)

    def configure_optimizers(self):
        return torch.optim.AdamW([each for each in self.parameters() if each.requires_grad], 2e-5)

    def on_save_checkpoint(self, checkpoint):
        for name, weight in self.named_parameters():
            if not weight.requires_grad:
                del checkpoint["state_dict"][name]


lightning.seed_everything(0)
texts = [row["text"] for row in json.loads((args.inputs / "data/train.json").read_text())]
tokens = AutoTokenizer.from_pretrained(args.inputs / "model")(texts, return_tensors="pt").input_ids
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp",
    max_steps=len(tokens) // (2 * args.batch),
    gradient_clip_val=1.0,
    log_every_n_steps=1,
    callbacks=[ModelCheckpoint("out", every_n_train_steps=args.save_steps)]
    if args.save_steps
    else [],
    enable_checkpointing=bool(args.save_steps),
    enable_progress_bar=False,
)
last = max(Path("out").glob("*.ckpt"), key=lambda path: path.stat().st_mtime, default=None)
trainer.fit(tuner := Tuner(), DataLoader(tokens, args.batch), ckpt_path=last)
if trainer.is_global_zero:
    tuner.model.save_pretrained("out")
