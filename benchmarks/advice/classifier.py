"""An ordinary training script for the advice benchmark, which writes its ``data.pt``."""

import argparse

import torch
from torch import nn
from torch.nn import functional

import shoal


def build(name):
    if name == "mlp":
        model = nn.Sequential(nn.Flatten(), nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 10))
        return model, torch.optim.AdamW(model.parameters(), lr=0.01)
    features = [nn.Conv2d(1, 8, 4, 2, 1), nn.ReLU(), nn.Conv2d(8, 16, 3), nn.ReLU()]
    model = nn.Sequential(*features, nn.Flatten(), nn.Linear(400, 10))
    return model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, nesterov=True)


def score(model, batch):
    total = functional.cross_entropy(model(batch[0]), batch[1], reduction="sum")
    return {"loss": (total, len(batch[1]))}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=["mlp", "cnn"])
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--batch", type=int, required=True)
    args = parser.parse_args()

    train, validation = torch.load("data.pt", mmap=True)
    model, optimizer = build(args.model)
    fleet = shoal.init(
        model, optimizer, batch_policy=f"constant:{args.batch}", schedule=shoal.schedules.cosine()
    )
    for x, y in fleet.steps(train, max_steps=args.steps, local_batch=args.batch // 2):
        fleet.backward(functional.cross_entropy(model(x), y))
        if fleet.step() and (fleet.step_count == 1 or fleet.step_count % (args.steps // 4) == 0):
            fleet.evaluate(validation, score)


if __name__ == "__main__":
    main()
