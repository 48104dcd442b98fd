"""Trainers as users write them: with a schedule, evaluations, checkpoints, a best model and attributes.

They stop in the second of three epochs. The best model is from before the stop, so a resume has to find it.
The runs are stored with this file's names for functions and classes. Do not rename them.
"""

import csv
import os
import random
import sys
from pathlib import Path

import torch
from adapted import FrozenBase
from common import DATA, Regression, after_step, list_tensors, write_result
from torch.utils.data import DataLoader

TRAINING = DATA[:94]  # The last of an epoch's 12 steps is short or padded.
VALIDATION = DATA[:16] / 2
BEST_STEP = 12
STOP_STEP = 17  # After the framework's checkpoint of step 16, and between two logs.
HAS_ADAPTER = "--adapter" in sys.argv
LOCAL_BATCH = 2 if "--four-ranks" in sys.argv else 4


def build_model():
    return FrozenBase() if "--frozen" in sys.argv else Regression()


def transformers():
    if HAS_ADAPTER:
        from shoal.integrations.transformers import elastic
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    class History(TrainerCallback):
        def __init__(self):
            self.step_sum = 0
            self.scores = []

        def on_step_end(self, args, state, control, model, **_):
            self.step_sum += state.global_step
            if state.global_step == state.max_steps:
                last.update(list_tensors(model))
            after_step(state.global_step, STOP_STEP)

        def on_evaluate(self, args, state, control, metrics, **_):
            self.scores.append([state.global_step, metrics["eval_loss"]])

    class ScoringTrainer(Trainer):
        evaluation_count = 0

        def evaluation_loop(self, *args, **kwargs):
            self.evaluation_count += 1
            output = super().evaluation_loop(*args, **kwargs)
            output.metrics["eval_distance"] = abs(self.state.global_step - BEST_STEP)
            return output

    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        per_device_train_batch_size=LOCAL_BATCH // 2,
        gradient_accumulation_steps=2,
        per_device_eval_batch_size=4,
        prediction_loss_only=True,
        learning_rate=0.05,
        lr_scheduler_type="cosine",
        warmup_steps=3,
        logging_steps=5,
        eval_strategy="steps",
        eval_steps=4,
        save_steps=4,
        save_total_limit=2,
        load_best_model_at_end=True,
        metric_for_best_model="distance",
        greater_is_better=False,
    )
    last, history, stopping = {}, History(), EarlyStoppingCallback(early_stopping_patience=20)
    trainer = ScoringTrainer(
        build_model(),
        arguments,
        train_dataset=[{"labels": row.tolist()} for row in TRAINING],
        eval_dataset=[{"labels": row.tolist()} for row in VALIDATION],
        callbacks=[history, stopping],
    )
    if HAS_ADAPTER:
        elastic(trainer)
    trainer.train()
    rows = [row for row in trainer.state.log_history if "loss" in row]
    write_result(
        arguments.process_index,
        model=last,
        best_model=list_tensors(trainer.model),
        best_checkpoint=Path(trainer.state.best_model_checkpoint).name,
        logged=[[row["step"], row["loss"], row["learning_rate"]] for row in rows],
        patience=stopping.early_stopping_patience_counter,
        attributes=[history.step_sum, history.scores, trainer.evaluation_count],
    )


class RandomDraws(torch.utils.data.Sampler):
    """Draws from Python's global generator, which the script seeds by rank."""

    def __len__(self):
        return 48

    def __iter__(self):
        return iter(random.sample(range(len(TRAINING)), len(self)))


class RoundBatches:
    """A rank's batches as 0.8 has chosen them under DiLoCo: a run of consecutive ones for each round."""

    batch_size = LOCAL_BATCH

    def __init__(self, trainer):
        self.trainer = trainer

    def __len__(self):
        return 12

    def __iter__(self):
        generator = torch.Generator().manual_seed(self.trainer.current_epoch)
        batches = torch.randperm(len(TRAINING), generator=generator).split(LOCAL_BATCH)
        for index, batch in enumerate(batches):
            if index // 3 % 2 == self.trainer.global_rank:
                yield batch.tolist()


def lightning():
    import lightning.pytorch as L
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
    from lightning.pytorch.loggers import CSVLogger

    class Module(L.LightningModule):
        def __init__(self, lr):
            super().__init__()
            self.save_hyperparameters()
            self.model = build_model()
            self.own_sum = 0.0  # It differs between the ranks.

        def training_step(self, batch):
            self.own_sum += batch.sum().item()
            loss = self.model(batch)["loss"]
            self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
            return loss

        def validation_step(self, batch):
            self.log("val_loss", self.model(batch)["loss"], sync_dist=True)
            self.log("distance", float(abs(self.global_step - BEST_STEP)), sync_dist=True)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=self.hparams.lr)
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 40)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class History(L.Callback):
        def __init__(self):
            self.step_sum = 0
            self.scores = []

        def on_train_batch_end(self, trainer, *_):
            self.step_sum += trainer.global_step
            after_step(trainer.global_step, STOP_STEP)

        def on_validation_end(self, trainer, _):
            if not trainer.sanity_checking:
                score = trainer.callback_metrics["val_loss"].item()
                self.scores.append([trainer.global_step, score])

    strategy = "ddp"
    if HAS_ADAPTER:
        from shoal.integrations.lightning import ShoalStrategy

        strategy = ShoalStrategy()
    has_own_sampler = "--own-sampler" in sys.argv
    has_old_rounds = "diloco" in os.environ.get("SHOAL_OVERRIDES", "")
    random.seed(int(os.environ["RANK"]))
    order = {"sampler": RandomDraws()} if has_own_sampler else {"shuffle": True}
    saving = ModelCheckpoint(monitor="distance", save_last=True)
    module, history, stopping = Module(lr=0.05), History(), EarlyStopping("distance", patience=20)
    trainer = L.Trainer(
        max_epochs=3,
        accelerator="cpu",
        devices=1 if HAS_ADAPTER else int(os.environ["WORLD_SIZE"]),
        strategy=strategy,
        val_check_interval=4,
        log_every_n_steps=4,
        logger=CSVLogger("out"),
        callbacks=[history, stopping, saving],
        enable_progress_bar=False,
        use_distributed_sampler=not (has_own_sampler or has_old_rounds),
    )
    loader, validation = DataLoader(TRAINING, LOCAL_BATCH, **order), DataLoader(VALIDATION, 4)
    if has_old_rounds:
        loader = DataLoader(TRAINING, batch_sampler=RoundBatches(trainer))
    trainer.fit(module, loader, validation)
    result = {
        "model": list_tensors(module.model),
        "lr": trainer.optimizers[0].param_groups[0]["lr"],
        "patience": stopping.wait_count,
        "attributes": [history.step_sum, history.scores],
    }
    if trainer.is_global_zero:
        result["own_sum"] = module.own_sum  # A checkpoint of 0.8.0 has only rank 0's.
        result["best_checkpoint"] = Path(saving.best_model_path).name
        result["best_model"] = list_tensors(torch.load(saving.best_model_path)["state_dict"])
        with open(Path(trainer.logger.log_dir, "metrics.csv")) as file:
            rows = list(csv.DictReader(file))
        result["logged"] = [{key: float(row[key]) for key in row if row[key]} for row in rows]
    write_result(trainer.global_rank, **result)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
