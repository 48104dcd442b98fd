"""The papers' architectures."""

import pytest
import torch

from shoal.papers.recipes.libraries import require
from shoal.papers.recipes.models import MODELS, ResidualBlock

pytestmark = [pytest.mark.slow, pytest.mark.release_check]


@pytest.mark.parametrize(
    ("name", "classes", "count"),
    [
        # As torchvision and timm list them for their pretrained weights.
        ("resnet50", 1000, 25_557_032),
        ("mobilenet", 1000, 4_231_976),
        ("inception3", 1000, 27_161_264),
        ("vgg11", 1000, 132_863_336),
        ("ssd", 91, 35_641_826),
        ("ssdlite", 91, 3_440_060),
        ("fcn", 21, 35_322_218),
        ("resnet20", 10, 269_722),  # 0.27 M in He et al. 2016, table 6
        # Not published, so these are sums over the layers.
        ("vgg16", 10, 14_714_688 + 8448 + 2 * 262_656 + 5130),
        ("simple_cnn", 10, 832 + 51_264 + 3_212_288 + 10_250),
        ("cnn7", 10, 4864 + 204_928 + 73_792 + 65_792 + 2570),
        ("resnet8", 10, 448 + 2 * 2320 + 4640 + 9248 + 18_496 + 36_928 + 650),
    ],
)
def test_parameter_count(name, classes, count):
    require("timm")  # Importing must not happen on the meta device.
    with torch.device("meta"):
        assert sum(p.numel() for p in MODELS[name](classes).parameters()) == count


@pytest.mark.parametrize("name", ["transformer", "lstm"])
@pytest.mark.parametrize("training", [True, False])
def test_language_models_see_only_earlier_tokens(name, training):
    model = MODELS[name](10, width=16, layers=2).train(training)
    with torch.no_grad():
        first, second = model(torch.tensor([[1, 2, 3, 4], [1, 2, 9, 4]]))
    torch.testing.assert_close(first[:2], second[:2])
    assert not torch.allclose(first[3], second[3])


@pytest.mark.parametrize("in_bf16", [False, True])
@pytest.mark.parametrize("side", [8, 14, 32])
def test_a_shortcut_takes_every_second_pixel_and_pads_the_channels(side, in_bf16):
    block = ResidualBlock(4, 8, norm=True)
    x = torch.randn(2, 4, side, side).to(memory_format=torch.channels_last).requires_grad_()
    with torch.autocast("cpu", torch.bfloat16, enabled=in_bf16):
        shortcut = torch.nn.functional.pad(x[..., ::2, ::2], (0, 0, 0, 0, 0, 4))
        expected = (shortcut + block.second(block.first(x).relu())).relu()
        found = block(x)
    assert torch.equal(found, expected)
    gradients = [torch.autograd.grad(each.square().sum(), x)[0] for each in (found, expected)]
    assert torch.equal(*gradients)
    assert gradients[0].is_contiguous(memory_format=torch.channels_last)


def test_a_suppressed_box_suppresses_no_other():
    boxes = torch.tensor([[x, 0.0, x + 10, 10] for x in (0, 3, 6)])
    assert require("torchvision.ops").nms(boxes, torch.tensor([0.1, 0.2, 0.3]), 0.5).tolist() == [
        2,
        0,
    ]
