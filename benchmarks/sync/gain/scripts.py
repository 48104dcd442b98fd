"""Six small training jobs. The formula of ``--sync`` is tuned on three, and judged on the others.

Each has one rate, which suits one worker at 1,000 updates. Every size and rule uses it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.sync.gain import data
from shoal.papers.simulation.training import OptimizerConfig
from shoal.scaling import schedules
from shoal.study.workloads.workload import Split, Workload, cross_entropy

_WIDTH, _CONTEXT = 32, 12
_PRETRAINING_STEPS = 3000


@dataclass(frozen=True)
class Script:
    """A job. ``create_schedule`` takes the run's updates, and its schedule counts updates."""

    load: Callable[[], Workload]
    local_batch: int
    optimizer: OptimizerConfig
    create_schedule: Callable[[int], schedules.Schedule]


class Transformer(nn.Module):
    """One causal block, which returns ``[batch, symbols, context]`` logits."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Parameter(0.3 * torch.randn(data.SYMBOLS, _WIDTH))
        self.places = nn.Parameter(0.3 * torch.randn(_CONTEXT, _WIDTH))
        self.qkv = nn.Linear(_WIDTH, 3 * _WIDTH, bias=False)
        self.up = nn.Linear(_WIDTH, 3 * _WIDTH, bias=False)
        self.down = nn.Linear(3 * _WIDTH, _WIDTH, bias=False)
        self.head = nn.Linear(_WIDTH, data.SYMBOLS, bias=False)
        self.mask = torch.full((_CONTEXT, _CONTEXT), -torch.inf).triu(1)

    def forward(self, symbols: Tensor) -> Tensor:
        x = functional.embedding(symbols, self.tokens) + self.places
        q, k, v = self.qkv(x).chunk(3, dim=-1)
        x = x + (q @ k.mT / _WIDTH**0.5 + self.mask).softmax(-1) @ v
        x = x + self.down(self.up(x).relu())
        return self.head(functional.layer_norm(x, (_WIDTH,))).mT


class AdaptedEncoder(nn.Module):
    """A LoRA adapter of rank 4 on MiniLM's last linear layer, the LayerNorm after it, and a new head."""

    def __init__(self, norm: dict[str, Tensor]) -> None:
        super().__init__()
        self.down = nn.Linear(1536, 4, bias=False)
        self.up = nn.Linear(4, 384, bias=False)
        self.norm = nn.LayerNorm(384, eps=1e-12)
        self.head = nn.Linear(384, data.NOUN_CLASSES)
        nn.init.zeros_(self.up.weight)
        self.norm.load_state_dict(norm)

    def forward(self, x: Tensor) -> Tensor:
        inner, frozen = x.split([1536, 384], dim=1)
        return self.head(self.norm(frozen + self.up(self.down(inner))))


def _compute_token_loss(logits: Tensor, targets: Tensor) -> Tensor:
    return -logits.mT.log_softmax(-1).gather(-1, targets.unsqueeze(-1)).mean((1, 2))


def _create_workload(
    name: str,
    model: Callable[[], nn.Module],
    splits: tuple[Split, Split],
    loss: Callable[[Tensor, Tensor], Tensor] = cross_entropy,
) -> Workload:
    train, val = splits
    metrics = {"loss": loss}
    return Workload(
        name=name,
        model=model,
        loss=loss,
        train=train,
        val=val,
        metrics=metrics,
        allow_batch_norm=True,
    )


@cache
def _load_cnn() -> Workload:
    def build() -> nn.Module:
        first = nn.Conv2d(1, 8, 4, 2, bias=False), nn.BatchNorm2d(8), nn.ReLU()
        return nn.Sequential(*first, nn.Flatten(), nn.Linear(288, 32), nn.ReLU(), nn.Linear(32, 10))

    return _create_workload("cnn", build, data.load_fashion())


@cache
def _load_lm() -> Workload:
    return _create_workload("lm", Transformer, data.load_jargon(_CONTEXT), _compute_token_loss)


def _pretrain() -> dict[str, Tensor]:
    workload = _load_lm()
    model, (x, y) = workload.build(0), workload.split("train")
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, _PRETRAINING_STEPS)
    for rows in torch.arange(32 * _PRETRAINING_STEPS).split(32):
        optimizer.zero_grad()
        _compute_token_loss(model(x[rows]), y[rows]).mean().backward()
        optimizer.step()
        scheduler.step()
    return model.state_dict()


@cache
def _load_finetune() -> Workload:
    weights = data.load_or_compute("transformer", _pretrain)

    def build() -> nn.Module:
        model = Transformer()
        model.load_state_dict(weights)
        return model

    splits = data.load_python_reference(_CONTEXT)
    return _create_workload("finetune", build, splits, _compute_token_loss)


@cache
def _load_mnist() -> Workload:
    def build() -> nn.Module:
        first = nn.Conv2d(1, 8, 4, 2), nn.ReLU(), nn.Conv2d(8, 16, 3), nn.ReLU()
        return nn.Sequential(*first, nn.Flatten(), nn.Linear(256, 10))

    return _create_workload("mnist", build, data.load_mnist())


@cache
def _load_shakespeare() -> Workload:
    def build() -> nn.Module:
        hidden = nn.Linear(5 * 32, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU()
        return nn.Sequential(*hidden, nn.Linear(64, 32))

    return _create_workload("shakespeare", build, data.load_shakespeare(5))


@cache
def _load_minilm() -> Workload:
    train, val, norm = data.load_glosses()
    return _create_workload("minilm", lambda: AdaptedEncoder(norm), (train, val))


TUNING = {
    "cnn": Script(
        _load_cnn,
        8,
        OptimizerConfig(kind="heavy_ball", lr=0.02, momentum=0.9, weight_decay=5e-4),
        lambda updates: schedules.cosine(),
    ),
    "lm": Script(
        _load_lm,
        4,
        OptimizerConfig(kind="adamw", lr=0.01, betas=(0.9, 0.95), weight_decay=0.1),
        lambda updates: schedules.cosine(updates // 20, floor=0.1),
    ),
    "finetune": Script(
        _load_finetune,
        4,
        OptimizerConfig(kind="adamw", lr=0.003, weight_decay=0.0),
        lambda updates: schedules.linear_decay(10),
    ),
}
JUDGING = {
    "mnist": Script(
        _load_mnist,
        8,
        OptimizerConfig(kind="nesterov", lr=0.02, momentum=0.9, weight_decay=1e-4),
        lambda updates: schedules.step([updates // 2, 3 * updates // 4], factor=0.2),
    ),
    "shakespeare": Script(
        _load_shakespeare,
        16,
        OptimizerConfig(kind="adamw", lr=0.01, weight_decay=0.01),
        lambda updates: schedules.cosine(updates // 20, floor=0.1),
    ),
    "minilm": Script(
        _load_minilm,
        4,
        OptimizerConfig(kind="adamw", lr=0.003, weight_decay=0.01),
        lambda updates: schedules.linear_decay(updates // 10),
    ),
}
SCRIPTS = TUNING | JUDGING
