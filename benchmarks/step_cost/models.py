"""The models whose steps are counted, each with its data."""

from __future__ import annotations

import sys
from types import ModuleType

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.step_cost import FROZEN_MODELS

_LORA_RANK = 8


class BufferLinear(nn.Module):
    """Keeps its weight in a buffer, as the layers of GPTQ and AWQ do."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.register_buffer("weight", layer.weight.detach())

    def forward(self, x: Tensor) -> Tensor:
        return nn.functional.linear(x, self.weight)


class LoraLinear(nn.Module):
    def __init__(self, layer: nn.Linear, form: str) -> None:
        super().__init__()
        self.base = _convert_base(layer, form)
        self.down = nn.Linear(layer.in_features, _LORA_RANK, bias=False)
        self.up = nn.Linear(_LORA_RANK, layer.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.base(x) + self.up(self.down(x))


def _convert_base(layer: nn.Linear, form: str) -> nn.Module:
    if form == "lora":
        return layer
    if form == "buffers":
        return BufferLinear(layer)
    # The stand-in cannot run bitsandbytes' CUDA kernels. Without them it uses operators in plain torch.
    sys.modules["bitsandbytes.backends.cuda.ops"] = ModuleType("ops")
    torch.compiler.set_stance("force_eager")
    from bitsandbytes.nn import Linear4bit

    # The move to the GPU quantizes it.
    quantized = Linear4bit(layer.in_features, layer.out_features, bias=False, quant_type="nf4")
    quantized.load_state_dict(layer.state_dict())
    return quantized


def _build_adapted_llama(form: str, positions: int) -> nn.Module:
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"num_hidden_layers": 2, "hidden_size": 1024, "intermediate_size": 2048}
    config = LlamaConfig(
        **sizes,
        num_attention_heads=8,
        vocab_size=256,
        max_position_embeddings=positions,
        use_cache=False,
    )
    model = LlamaForCausalLM(config).requires_grad_(False)
    for parent in list(model.model.modules()):
        for name, layer in list(parent.named_children()):
            if isinstance(layer, nn.Linear):
                setattr(parent, name, LoraLinear(layer, form))
    return model


def build(name: str, samples: int) -> tuple[nn.Module, TensorDataset]:
    torch.manual_seed(0)
    if name == "resnet18":
        from torchvision.models import resnet18

        data = TensorDataset(torch.randn(samples, 3, 32, 32), torch.randint(10, (samples,)))
        return resnet18(num_classes=10), data
    positions = 16
    if name in FROZEN_MODELS:
        model = _build_adapted_llama(name, positions)
    else:
        from transformers import GPT2Config, GPT2LMHeadModel

        sizes = {"n_layer": 2, "n_embd": 256, "n_head": 4, "vocab_size": 8192}
        tokens = {"n_positions": positions, "bos_token_id": 0, "eos_token_id": 0}
        model = GPT2LMHeadModel(GPT2Config(**sizes, **tokens, use_cache=False))
    texts = torch.randint(model.config.vocab_size, (samples, positions + 1))
    return model, TensorDataset(texts[:, :-1].clone(), texts[:, 1:].clone())


def compute_loss(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    output = model(x)
    logits = getattr(output, "logits", output)
    return nn.functional.cross_entropy(logits.flatten(0, -2), y.flatten())
