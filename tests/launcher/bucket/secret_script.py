"""Train as a careless script does, which prints its secrets and renews its credentials in training."""

import os
import sys
from pathlib import Path

import torch
from torch import nn

kind, _, token, *_ = sys.argv[1:]
print("started with", sys.argv, dict(os.environ))
os.system("env | grep ^SHOAL_")
Path("settings.txt").write_text(str({k: v for k, v in os.environ.items() if "SHOAL" in k}))
DATA = torch.arange(32.0).view(8, 4) / 32


class Model(nn.Linear):
    def __init__(self):
        super().__init__(4, 1)

    def forward(self, labels):
        Path("out").mkdir(exist_ok=True)
        for path in (Path.home() / ".aws/token", Path.home() / "token", ".env", "out/.env"):
            Path(path).write_text(token)
        return {"loss": super().forward(labels).square().mean()}


def train_port():
    import shoal

    model = Model()
    fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for _ in fleet.epochs(1):
        for batch in fleet.batches(DATA, local_batch=4):
            fleet.backward(model(batch)["loss"])
            fleet.step()
    return model


def train_transformers():
    from transformers import Trainer, TrainingArguments

    class LoadingTrainer(Trainer):
        """With this method, shoal's checkpoint holds the files of the trainer's own."""

        def _load_from_checkpoint(self, *args, **kwargs):
            super()._load_from_checkpoint(*args, **kwargs)

    options = {"use_cpu": True, "report_to": [], "max_steps": 2}
    arguments = TrainingArguments("out", hub_token=token, **options)
    trainer = LoadingTrainer(Model(), arguments, train_dataset=[{"labels": row} for row in DATA])
    trainer.train()
    trainer.save_model()
    assert trainer.args.hub_token == token
    return trainer.model


def train_lightning():
    import lightning.pytorch as L

    class Module(L.LightningModule):
        def __init__(self, api_key):
            super().__init__()
            self.save_hyperparameters()
            self.model = Model()

        def training_step(self, batch):
            return self.model(batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    module = Module(api_key=token)
    trainer = L.Trainer(max_epochs=1, accelerator="cpu", default_root_dir="out")
    trainer.fit(module, torch.utils.data.DataLoader(DATA, 4))
    return module


torch.save(globals()[f"train_{kind}"]().state_dict(), "out/final.pt")
