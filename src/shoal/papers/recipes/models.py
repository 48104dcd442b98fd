"""The papers' architectures. Each factory takes the number of classes or tokens, then options."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

import torch
from torch import Tensor, nn

from shoal.papers.recipes.libraries import require


def fully_connected(
    classes: int, widths: Sequence[int] = (1024,) * 3, dropout: float = 0.0
) -> nn.Module:
    """A ReLU network for 28x28 grayscale images."""
    sizes = [28 * 28, *widths]
    net = nn.Sequential(nn.Flatten())
    for inputs, outputs in pairwise(sizes):
        net.extend([nn.Linear(inputs, outputs), nn.ReLU(), _dropout(dropout)])
    return net.append(nn.Linear(sizes[-1], classes))


def _dropout(rate: float) -> nn.Module:
    return nn.Dropout(rate) if rate else nn.Identity()


def _pooled_conv(inputs: int, outputs: int, padding: int) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, 5, padding=padding), nn.ReLU(), nn.MaxPool2d(2)]


def simple_cnn(classes: int, width: int = 32, dropout: float = 0.4) -> nn.Module:
    """Simple CNN (Shallue et al. 2019), for 28x28 grayscale images."""
    return nn.Sequential(
        *_pooled_conv(1, width, 2),
        *_pooled_conv(width, 2 * width, 2),
        nn.Flatten(),
        nn.Linear(2 * width * 7 * 7, 32 * width),
        nn.ReLU(),
        _dropout(dropout),
        nn.Linear(32 * width, classes),
    )


def cnn7(classes: int, width: int = 64, dropout: float = 0.5) -> nn.Module:
    """CNN7 (Teng et al. 2019), for 28x28 RGB crops. As in their code, the head has no ReLU."""
    return nn.Sequential(
        *_pooled_conv(3, width, 0),
        *_pooled_conv(width, 2 * width, 0),
        nn.Conv2d(2 * width, width, 3),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(4 * width, 4 * width),
        _dropout(dropout),
        nn.Linear(4 * width, classes),
    )


def _conv3(inputs: int, outputs: int, stride: int, norm: bool) -> nn.Module:
    conv = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=not norm)
    nn.init.kaiming_normal_(conv.weight)
    return nn.Sequential(conv, nn.BatchNorm2d(outputs)) if norm else conv


class ResidualBlock(nn.Module):
    """Two convolutions and a zero-padded shortcut (He et al. 2016, option A)."""

    def __init__(self, inputs: int, outputs: int, norm: bool) -> None:
        super().__init__()
        self.stride, self.added = outputs // inputs, outputs - inputs
        self.first = _conv3(inputs, outputs, self.stride, norm)
        self.second = _conv3(outputs, outputs, 1, norm)

    def forward(self, x: Tensor) -> Tensor:
        residual = self.second(self.first(x).relu())
        if self.added:
            # A strided slice has the same values, but its gradient loses the channels-last layout.
            x = nn.functional.avg_pool2d(x, kernel_size=1, stride=self.stride)
            x = nn.functional.pad(x, (0, 0, 0, 0, 0, self.added))
        return (x + residual).relu()


def _cifar_resnet(classes: int, width: int, blocks: int, norm: bool) -> nn.Module:
    widths = [width] + [width * factor for factor in (1, 2, 4) for _ in range(blocks)]
    return nn.Sequential(
        _conv3(3, width, 1, norm),
        nn.ReLU(),
        *(ResidualBlock(inputs, outputs, norm) for inputs, outputs in pairwise(widths)),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(widths[-1], classes),
    )


def resnet8(classes: int, width: int = 16, batch_norm: bool = False) -> nn.Module:
    """The CIFAR ResNet with one block per stage. Shallue et al. use no BatchNorm."""
    return _cifar_resnet(classes, width, blocks=1, norm=batch_norm)


def resnet20(classes: int, width: int = 16) -> nn.Module:
    return _cifar_resnet(classes, width, blocks=3, norm=True)


def resnet50(classes: int) -> nn.Module:
    return require("torchvision.models").resnet50(num_classes=classes)


def mobilenet(classes: int) -> nn.Module:
    return require("timm").create_model("mobilenetv1_100", num_classes=classes)


def inception3(classes: int, dropout: float = 0.5) -> nn.Module:
    return require("torchvision.models").inception_v3(
        num_classes=classes, dropout=dropout, init_weights=True
    )


def vgg11(classes: int, dropout: float = 0.5) -> nn.Module:
    return require("torchvision.models").vgg11(num_classes=classes, dropout=dropout)


def vgg16(classes: int, hidden_layers: int = 2, dropout: float = 0.5) -> nn.Module:
    """VGG-16 with BatchNorm for 32x32 images, with the head of Teng et al.'s code."""
    vgg = require("torchvision.models.vgg")
    features = vgg.make_layers(vgg.cfgs["D"], batch_norm=True)
    net = nn.Sequential(features, nn.Flatten())
    for _ in range(hidden_layers):
        net.extend([_dropout(dropout), nn.Linear(512, 512), nn.ReLU()])
    return net.append(nn.Linear(512, classes))


def ssd(classes: int, weights_backbone: str | None = None) -> nn.Module:
    build = require("torchvision.models.detection").ssd300_vgg16
    return build(num_classes=classes, weights_backbone=weights_backbone)


def ssdlite(classes: int, weights_backbone: str | None = None) -> nn.Module:
    build = require("torchvision.models.detection").ssdlite320_mobilenet_v3_large
    return build(num_classes=classes, weights_backbone=weights_backbone)


def fcn(classes: int, weights_backbone: str | None = None) -> nn.Module:
    build = require("torchvision.models.segmentation").fcn_resnet50
    return build(num_classes=classes, aux_loss=True, weights_backbone=weights_backbone)


class TransformerLanguageModel(nn.Module):
    """A causal pre-norm Transformer with sinusoidal positions and tied embeddings."""

    def __init__(
        self, tokens: int, width: int = 512, layers: int = 6, heads: int = 8, dropout: float = 0.0
    ) -> None:
        super().__init__()
        self.embedding = nn.Embedding(tokens, width)
        nn.init.normal_(self.embedding.weight, std=width**-0.5)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width, heads, 4 * width, dropout, batch_first=True, norm_first=True
            )
            for _ in range(layers)
        )
        self.norm = nn.LayerNorm(width)

    def forward(self, ids: Tensor) -> Tensor:
        length, width, device = ids.shape[1], self.embedding.embedding_dim, ids.device
        rates = 1e-4 ** (torch.arange(0, width, 2, device=device) / width)
        angles = torch.arange(length, device=device)[:, None] * rates
        x = self.embedding(ids) * width**0.5 + torch.cat([angles.sin(), angles.cos()], 1)[:, :width]
        mask = nn.Transformer.generate_square_subsequent_mask(length, device)
        for layer in self.layers:
            x = layer(x, mask, is_causal=True)
        return self.norm(x) @ self.embedding.weight.T


class LSTMLanguageModel(nn.Module):
    """An LSTM that starts every sequence from a zero state."""

    def __init__(
        self, tokens: int, width: int = 1024, layers: int = 1, dropout: float = 0.0
    ) -> None:
        super().__init__()
        self.embedding = nn.Embedding(tokens, width)
        self.lstm = nn.LSTM(width, width, layers, batch_first=True)
        self.head = nn.Sequential(nn.Dropout(dropout), nn.Linear(width, tokens))

    def forward(self, ids: Tensor) -> Tensor:
        return self.head(self.lstm(self.embedding(ids))[0])


MODELS: dict[str, Callable[..., nn.Module]] = {
    **{f.__name__: f for f in (fully_connected, simple_cnn, cnn7, resnet8, resnet20, resnet50)},
    **{f.__name__: f for f in (mobilenet, inception3, vgg11, vgg16, ssd, ssdlite, fcn)},
    "transformer": TransformerLanguageModel,
    "lstm": LSTMLanguageModel,
}
