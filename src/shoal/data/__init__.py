"""Data: which sample comes when, who reads it, and reading it."""

from shoal.data.cursor import epoch_end, epoch_of, offset_of, step_span, steps_left
from shoal.data.digits import Digits, load_digits
from shoal.data.draws import Draws
from shoal.data.fashion_mnist import FashionMnist, fetch_fashion_mnist, load_fashion_mnist
from shoal.data.image_tasks import ImageTask, image_task
from shoal.data.order import Order, order
from shoal.data.randomness import sample_generator, sample_seed
from shoal.data.shares import MicroBatch, share, shares

__all__ = [
    "Digits",
    "Draws",
    "FashionMnist",
    "ImageTask",
    "MicroBatch",
    "Order",
    "epoch_end",
    "epoch_of",
    "fetch_fashion_mnist",
    "image_task",
    "load_digits",
    "load_fashion_mnist",
    "offset_of",
    "order",
    "sample_generator",
    "sample_seed",
    "share",
    "shares",
    "step_span",
    "steps_left",
]
