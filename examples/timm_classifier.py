"""Train timm's MobileNetV3 on Fashion-MNIST with channels_last and fused AdamW.

    pip install timm
    shoal run --workers 2 examples/timm_classifier.py

Load the result with
``timm.create_model("mobilenetv3_small_100", in_chans=1, num_classes=10, checkpoint_path=...)``.
"""

import argparse

import timm
import torch
from torch.nn.functional import cross_entropy

import shoal


def accuracy(model, batch):
    images, labels = batch
    return {"accuracy": ((model(images).argmax(1) == labels).sum(), len(labels))}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="mobilenetv3_small_100")
    parser.add_argument("--max-samples", type=int, help="use only the start of each split")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--out", default="classifier.safetensors")
    args = parser.parse_args()

    data = shoal.data.image_task("fashion-mnist")
    train_set = tuple(tensor[: args.max_samples] for tensor in data.train)
    test_set = tuple(tensor[: args.max_samples] for tensor in data.test)
    torch.manual_seed(0)
    model = timm.create_model(args.model, in_chans=1, num_classes=data.classes)
    model.to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, fused=True)

    # The learning rate is for a global batch of 128 and follows the number of workers.
    scaling = shoal.scaling.SquareRoot(reference_batch=128)
    fleet = shoal.init(model, optimizer, scaling=scaling, schedule=shoal.schedules.cosine())
    for epoch in fleet.epochs(args.epochs):
        for images, labels in fleet.batches(train_set, local_batch=64):
            fleet.backward(cross_entropy(model(images), labels))
            fleet.step()
        scores = fleet.evaluate(test_set, accuracy)
        if fleet.is_primary:
            print(f"epoch {epoch}: test accuracy {scores['accuracy']:.4f}")
    fleet.save(args.out)


if __name__ == "__main__":
    main()
