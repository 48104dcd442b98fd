"""An ordinary Lightning script with synchronized BatchNorm. It does not import shoal."""

import lightning
import torch
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.gpu.scripts import probe

plan = probe.read_plan()
step_probe = probe.Probe(plan)


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        features = [nn.Conv2d(3, 8, 3, bias=False), nn.BatchNorm2d(8), nn.GELU()]
        self.layers = nn.Sequential(*features, nn.Flatten(), nn.Linear(8 * 6 * 6, 4))

    def on_fit_start(self) -> None:
        # Lightning creates DDP on a stream of its own, for which it does not wait.
        torch.cuda.synchronize()

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        step_probe.begin_step(self.global_step)
        loss = nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("loss", loss)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.003, momentum=0.9)


lightning.seed_everything(0)
torch.backends.cudnn.allow_tf32 = (
    False  # Its rounding would depend on the size of a worker's batch.
)
model = Classifier()
first_weights = probe.flatten(model.state_dict().values())
images = torch.randn(plan.samples, 3, 8, 8)
data = TensorDataset(images, images[:, 0, 4, :4].argmax(1))
trainer = lightning.Trainer(
    accelerator="cuda",
    strategy="ddp",
    devices=1,
    num_nodes=plan.workers,
    max_epochs=1,
    sync_batchnorm=True,
    enable_progress_bar=False,
    enable_checkpointing=False,
    logger=CSVLogger("out"),
)
trainer.fit(model, DataLoader(data, plan.local_batch, shuffle=True, pin_memory=True))
if trainer.is_global_zero:
    probe.save_change(first_weights, probe.flatten(model.state_dict().values()))
