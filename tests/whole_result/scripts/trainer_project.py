"""An ordinary ``Trainer`` script. It evaluates, loads the best model, and then predicts."""

import json
import time
from pathlib import Path

import numpy as np
import torch
from accelerate.utils import gather_object
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed


def make_points(count, seed):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 8, generator=generator)
    labels = (inputs[:, :3] + torch.randn(count, 3, generator=generator)).argmax(1)
    return [{"inputs": x, "labels": y} for x, y in zip(inputs, labels, strict=True)]


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 3))

    def forward(self, inputs, labels):
        logits = self.layers(inputs)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


class History(TrainerCallback):
    def __init__(self):
        self.accuracies = []

    def on_evaluate(self, args, state, control, metrics, **_):
        self.accuracies.append(metrics["eval_accuracy"])


def compute_metrics(prediction):
    return {"accuracy": float((prediction.predictions.argmax(1) == prediction.label_ids).mean())}


set_seed(0)
args = TrainingArguments(
    "out",
    use_cpu=True,
    num_train_epochs=3,
    per_device_train_batch_size=4,
    per_device_eval_batch_size=4,
    learning_rate=0.05,
    logging_steps=2,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    load_best_model_at_end=True,
    report_to="tensorboard",
    disable_tqdm=True,
)
trainer = Trainer(
    Classifier(),
    args,
    train_dataset=make_points(37, 0),
    eval_dataset=make_points(16, 1),
    compute_metrics=compute_metrics,
    callbacks=[History()],
)
trainer.save_metrics("train", trainer.train().metrics)
trainer.save_model()
trainer.save_state()
trainer.save_metrics("eval", trainer.evaluate())
predictions = trainer.predict(make_points(24, 2)).predictions

accelerator = trainer.accelerator
share = list(range(24))[accelerator.process_index :: accelerator.num_processes]
np.save(f"out/predictions_{accelerator.process_index}.npy", predictions[share])
rows = gather_object(share)
if trainer.is_world_process_zero():
    Path("out/rows.json").write_text(json.dumps(rows))
# torch can abort if the interpreter ends while Gloo's thread frees the last collective's tensors.
time.sleep(0.5)
