"""The data and model of both scripts, and a log of what they train."""

import json
import os
import signal

import torch

SAMPLES = 320
EPOCHS = 4


def make_data():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(SAMPLES, 8, generator=generator)
    labels = (inputs @ torch.randn(8, 3, generator=generator)).argmax(1)
    return [{"index": i, "inputs": inputs[i], "labels": labels[i]} for i in range(SAMPLES)]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 3)
        )
        self.seen = []

    def forward(self, index, inputs, labels):
        self.seen += index.tolist()
        return {"loss": torch.nn.functional.cross_entropy(self.layers(inputs), labels)}


def log_step(model, step, lr):
    """Log a step's samples. At this attempt's entry of ``PAUSE_AT``, wait for the test's resize."""
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    row = {"attempt": attempt, "step": step, "lr": lr, "samples": model.seen}
    row["position"] = (step - 1) * len(model.seen) * int(os.environ["WORLD_SIZE"])
    with open(f"steps-{os.environ['RANK']}.jsonl", "a") as file:
        file.write(json.dumps(row) + "\n")
    model.seen = []
    if os.environ.get("PAUSE_AT", "").split(",")[attempt : attempt + 1] == [str(step)]:
        while True:
            signal.pause()


def save_result(model):
    with torch.no_grad():
        loss = model(**torch.utils.data.default_collate(make_data()))["loss"].item()
    torch.save({"loss": loss, "weights": model.state_dict()}, "result.pt")
