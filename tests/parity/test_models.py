"""Every architecture once, and every pair of training options on three of them."""

from dataclasses import astuple
from itertools import combinations, product

import pytest

from tests.parity.cases import Case
from tests.parity.models import MODELS

PAIRWISE = [
    Case("timm-resnet", "adamw", channels_last=True, bf16=True, accumulation=True),
    Case("timm-resnet", "fused_adamw", channels_last=True, checkpointing=True),
    Case("timm-resnet", "fused_sgd", bf16=True, compile=True, checkpointing=True),
    Case("timm-vit", "adamw", bf16=True, checkpointing=True),
    Case("timm-vit", "fused_adamw", bf16=True, compile=True, accumulation=True),
    Case("timm-vit", "fused_sgd", channels_last=True, accumulation=True),
    Case("gpt2", "adamw", channels_last=True, compile=True),
    Case("gpt2", "fused_adamw", bf16=True, checkpointing=True, accumulation=True),
    Case("gpt2", "fused_sgd", checkpointing=True),
]


def is_long(case):
    """Compiling a timm model takes a minute, and its other convolutional networks a quarter of one."""
    return "timm" in case.model and (case.compile or case.model not in ("timm-resnet", "timm-vit"))


@pytest.mark.processes
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, marks=[pytest.mark.release_check] * is_long(case))
        for case in [*map(Case, MODELS), *PAIRWISE]
    ],
    ids=str,
)
@pytest.mark.ci_cases(
    "torchvision-mobilenetv2-sgd",
    "llama-sgd",
    "opt-layerdrop-sgd",
    "peft-lora-sgd",
    "timm-vit-adamw-bf16-checkpointing",
)
def test_parity(case, check_parity):
    check_parity(case)


def test_table_covers_every_pair_of_options():
    for first, second in combinations(zip(*map(astuple, PAIRWISE), strict=True), 2):
        assert set(zip(first, second, strict=True)) == set(product(first, second))
