"""Tiny configurations of third-party architectures. This module must not import shoal."""

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module

import torch
from torch import nn
from torch.nn.functional import cross_entropy

CLASSES, VOCABULARY, TOKENS = 5, 32, 8


def image_sample():
    return {"pixel_values": torch.randn(3, 32, 32), "labels": torch.randint(CLASSES, ())}


def text_sample():
    tokens = torch.randint(3, VOCABULARY, (TOKENS,))
    return {"input_ids": tokens, "labels": tokens}


def audio_sample():
    return {"input_values": torch.randn(256), "labels": torch.randint(CLASSES, ())}


def speech_sample():
    return {"input_features": torch.randn(4, 16), "labels": text_sample()["labels"]}


def classifier_loss(model, batch):
    return cross_entropy(model(batch["pixel_values"]).float(), batch["labels"])


def builtin_loss(model, batch):
    return model(**batch).loss


@dataclass(frozen=True)
class Architecture:
    build: Callable[[], nn.Module]
    sample: Callable[[], dict] = image_sample
    loss: Callable[[nn.Module, dict], torch.Tensor] = classifier_loss


def timm_model(name, **options):
    return Architecture(
        lambda: import_module("timm").create_model(name, num_classes=CLASSES, **options)
    )


def torchvision_model(name, *arguments, **options):
    def build():
        factory = getattr(import_module("torchvision.models"), name)
        return factory(*arguments, num_classes=CLASSES, **options)

    return Architecture(build)


def transformers_model(name, sample=text_sample, **options):
    def build():
        model_class = getattr(import_module("transformers"), name)
        return model_class(model_class.config_class(**options))

    return Architecture(build, sample, builtin_loss)


def peft_model(base, method, **options):
    def build():
        peft = import_module("peft")
        config = getattr(peft, method)(task_type="CAUSAL_LM", **options)
        return peft.get_peft_model(MODELS[base].build(), config)

    return Architecture(build, text_sample, builtin_loss)


def build_regnet():
    from torchvision.models.regnet import BlockParams, RegNet

    return RegNet(BlockParams([1, 1], [8, 16], [4, 4], [1.0, 1.0], [2, 2], 0.25), CLASSES, 8)


LAYERS = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
ENCODER = {**LAYERS, "intermediate_size": 32}
TEXT = {"vocab_size": VOCABULARY, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
DECODER = {**ENCODER, **TEXT, "num_key_value_heads": 1}
SEQ2SEQ = {**TEXT, "d_model": 16, "decoder_start_token_id": 1}
STACKS = {
    f"{stack}_{name}": value
    for stack in ("encoder", "decoder")
    for name, value in {"layers": 1, "attention_heads": 2, "ffn_dim": 32}.items()
}
PATCHES = {"img_size": 32, "patch_size": 8, "embed_dim": 16}
STAGES = {"layers": (1, 1, 1, 1), "channels": (8, 8, 16, 16)}

# fmt: off
MODELS = {
    "timm-resnet": timm_model("resnet18", **STAGES),
    "timm-mobilenetv3": timm_model("mobilenetv3_small_050"),
    "timm-efficientnet": timm_model("test_efficientnet", drop_path_rate=0.2),
    "timm-evonorm": timm_model("test_efficientnet_evos"),
    "timm-byobnet": timm_model("test_byobnet"),
    "timm-nfnet": timm_model("test_nfnet"),
    "timm-convnext": timm_model("convnextv2_atto", depths=(1, 1, 1, 1), dims=(8, 8, 16, 16)),
    "timm-vit": timm_model("vit_tiny_patch16_224", **PATCHES, depth=1, num_heads=2),
    "timm-beit": timm_model("beit_base_patch16_224", **PATCHES, depth=1, num_heads=2),
    "timm-xcit": timm_model("xcit_nano_12_p8_224", **PATCHES, depth=1, cls_attn_layers=1),
    "torchvision-mobilenetv2": torchvision_model(
        "MobileNetV2", width_mult=0.25, inverted_residual_setting=[[1, 32, 1, 2], [2, 32, 2, 2]]),
    "torchvision-densenet": torchvision_model("DenseNet", 4, (1, 2), 8, memory_efficient=True),
    "torchvision-shufflenet": torchvision_model("ShuffleNetV2", [1, 2, 1], [8, 8, 16, 16, 32]),
    "torchvision-squeezenet": torchvision_model("squeezenet1_1"),
    "torchvision-regnet": Architecture(build_regnet),
    "torchvision-swin": torchvision_model("SwinTransformer", [4, 4], 8, [2, 1], [2, 2], [4, 4]),
    "torchvision-vit": torchvision_model("VisionTransformer", 32, 8, 1, 2, 16, 32),
    "gpt2": transformers_model("GPT2LMHeadModel", **LAYERS, **TEXT, use_cache=False),
    "llama": transformers_model("LlamaForCausalLM", **DECODER),
    "mixtral": transformers_model("MixtralForCausalLM", **DECODER, num_local_experts=4),
    "opt-layerdrop": transformers_model("OPTForCausalLM", **LAYERS, **TEXT, ffn_dim=32, layerdrop=0.5),
    "mamba": transformers_model("MambaForCausalLM", **TEXT, hidden_size=16, num_hidden_layers=1),
    "bert": transformers_model("BertForMaskedLM", **ENCODER, **TEXT),
    "albert": transformers_model("AlbertForMaskedLM", **ENCODER | {"num_hidden_layers": 2}, **TEXT),
    "t5": transformers_model(
        "T5ForConditionalGeneration", **SEQ2SEQ, d_kv=8, d_ff=32, num_layers=1, num_heads=2),
    "bart": transformers_model("BartForConditionalGeneration", **SEQ2SEQ, **STACKS),
    "whisper": transformers_model(
        "WhisperForConditionalGeneration", speech_sample, **SEQ2SEQ, **STACKS,
        num_mel_bins=4, max_source_positions=8),
    "wav2vec2": transformers_model(
        "Wav2Vec2ForSequenceClassification", audio_sample, **ENCODER, num_labels=CLASSES,
        conv_dim=(8,), conv_stride=(8,), conv_kernel=(8,), num_conv_pos_embeddings=4),
    "dinov2": transformers_model(
        "Dinov2ForImageClassification", image_sample, **LAYERS, num_labels=CLASSES,
        image_size=32, patch_size=8),
    "peft-lora": peft_model("llama", "LoraConfig", r=2, lora_dropout=0.1, modules_to_save=["lm_head"]),
    "peft-ia3": peft_model("gpt2", "IA3Config", fan_in_fan_out=True),
    "peft-prompt": peft_model("llama", "PromptTuningConfig", num_virtual_tokens=2),
}
# fmt: on
