import lightning
import steps
import task
import torch
from torch.utils.data import DataLoader, DistributedSampler


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = task.make_classifier()

    def on_fit_start(self):
        # Under torchrun, Lightning creates DDP on a stream of its own, for which it does not wait.
        torch.cuda.synchronize()

    def training_step(self, batch):
        steps.begin(self.global_step, self.global_rank)
        return torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch):
        loss = torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("val_loss", loss, sync_dist=True)

    def on_train_end(self):
        if self.trainer.is_global_zero:
            task.save_weights(self.state_dict())

    def train_dataloader(self):
        data = task.make_points()
        sampler = DistributedSampler(data, self.trainer.world_size, self.global_rank, shuffle=False)
        return DataLoader(data, task.GLOBAL_BATCH // 2, sampler=sampler, pin_memory=True)

    def val_dataloader(self):
        return DataLoader(task.make_points(), task.SAMPLES // 2)

    def configure_optimizers(self):
        return task.make_optimizer(self)


trainer = lightning.Trainer(
    accelerator="gpu",
    devices=2,
    strategy="ddp",
    max_epochs=task.EPOCHS,
    check_val_every_n_epoch=2,
    gradient_clip_val=0.5,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(Classifier())
