"""Scripts that do not call shoal, for ``shoal run --adapt``."""

import sys

import torch
from common import DATA, Regression, after_step, build_optimizer, list_tensors, write_result
from torch import nn
from torch.utils.data import DataLoader


class FrozenBase(nn.Module):
    """Its frozen weight and its constant buffer have 80 KiB each, and the same bits on every CPU."""

    def __init__(self):
        super().__init__()
        numbers = torch.arange(4 * 5120).view(4, -1)
        self.base = nn.Parameter((numbers % 7 - 2) / 4096, requires_grad=False)
        self.register_buffer("table", (numbers.T % 11 - 3).contiguous() / 16)
        self.head = Regression()

    def forward(self, labels):
        return self.head(labels + labels @ self.base @ self.table)


def transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Interrupt(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.05,
        warmup_steps=3,
        logging_steps=7,
        save_strategy="no",
    )
    data = [{"labels": row.tolist()} for row in DATA]
    trainer = Trainer(FrozenBase(), arguments, train_dataset=data, callbacks=[Interrupt()])
    trainer.train()
    history = trainer.state.log_history
    write_result(
        arguments.process_index,
        model=list_tensors(trainer.model),
        logged=[[row["step"], row["loss"], row["learning_rate"]] for row in history[:-1]],
    )


def lightning():
    import lightning.pytorch as L

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Regression()

        def training_step(self, batch):
            return self.model(batch)

        def on_train_batch_end(self, *_):
            after_step(self.global_step)

        def configure_optimizers(self):
            optimizer = build_optimizer(self)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module = Module()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = L.Trainer(max_epochs=3, accelerator="cpu", devices=2, strategy="ddp", **quiet)
    trainer.fit(module, DataLoader(DATA, 4, shuffle=True))
    write_result(
        trainer.global_rank,
        model=list_tensors(module.model),
        lr=trainer.optimizers[0].param_groups[0]["lr"],
    )


if __name__ == "__main__":
    globals()[sys.argv[1]]()
