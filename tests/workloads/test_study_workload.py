"""Validating, fingerprinting and loading workloads."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from shoal.errors import UsageError
from shoal.study.workloads.fingerprint import describe_code
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Split, Workload, classification_error, cross_entropy

X = torch.arange(24.0).reshape(8, 3) / 24
Y = torch.arange(8) % 2


def _linear() -> nn.Module:
    return nn.Linear(3, 2)


def _workload(**changes: object) -> Workload:
    settings: dict[str, object] = {
        "name": "w",
        "model": _linear,
        "loss": cross_entropy,
        "train": (X, Y),
        "val": (X[:4], Y[:4]),
    }
    return Workload(**(settings | changes))  # pyright: ignore


def _mean_loss(output: Tensor, target: Tensor) -> Tensor:
    return nn.functional.cross_entropy(output, target)


def _elementwise(output: Tensor, target: Tensor) -> Tensor:
    return (output - target[:, None]).abs()


def _accuracy_gain(output: Tensor, target: Tensor) -> Tensor:
    return -torch.ones(len(target))


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"loss": _mean_loss}, r"loss returned shape \(\) .* reduction='none'"),
        ({"loss": lambda o, t: 0.3}, "one value per sample"),
        ({"loss": _elementwise}, r"shape \(2, 2\) for 2 samples.*mean\(1\)"),
        ({"loss_weight": len}, "scalar tensor"),
        ({"micro_batch": 0}, "at least 1"),
        ({"metrics": {"gain": _accuracy_gain}}, "non-negative"),
        ({"metrics": {"val/error": classification_error}}, "without a slash"),
        ({"val": (X[:4], Y[:3])}, "4 inputs and 3 targets"),
        ({"val": (X[:0], Y[:0])}, "at least 1"),
        ({"test": (torch.zeros(4, 5), Y[:4])}, r"test has inputs of shape \(5,\)"),
        ({"val": (X[:4].double(), Y[:4])}, "Preprocess all splits"),
        ({"val": (X, Y, Y)}, r"two tensors.*\(Tensor, Tensor, Tensor\)"),
        ({"val": 3}, "val .int. cannot be read"),
        ({"val": [(X[0], 1), (X[0, :2], 1)]}, "tensors of one shape"),
        ({"model": nn.ReLU}, "without trainable parameters"),
        ({"name": ""}, "must not be empty"),
    ],
)
def test_invalid_workloads_are_refused(changes: dict[str, object], text: str) -> None:
    with pytest.raises(UsageError, match=text) as refusal:
        _workload(**changes)
    assert "\n" not in str(refusal.value)


def _against_every_target(output: Tensor, target: Tensor) -> Tensor:
    return (output - target) ** 2


REGRESSION = {"model": lambda: nn.Linear(3, 1), "train": (X, X.sum(1)), "val": (X, X.sum(1))}


@pytest.mark.parametrize(
    ("loss", "text"),
    [
        (_against_every_target, r"\(2, 1\) was broadcast against the target \(2,\).*squeeze"),
        (lambda o, t: _against_every_target(o, t).mean(1), "alone.*batch of 8.*broadcasting"),
        (lambda o, t: _against_every_target(o[:, 0], t).mean().expand(len(t)), "alone.*mean over"),
    ],
)
def test_broadcast_targets_are_refused(loss: Any, text: str) -> None:
    """After broadcasting and averaging, the loss has the right shape but fits the mean target."""
    with pytest.raises(UsageError, match=text):
        _workload(loss=loss, **REGRESSION)
    with pytest.raises(UsageError, match=text):
        _workload(loss=lambda o, t: (o[:, 0] - t) ** 2, metrics={"worse": loss}, **REGRESSION)


class _Recurrent(nn.Module):
    """Return a tuple, as ``nn.GRU`` does."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.GRU(3, 2, batch_first=True)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        return self.inner(x[:, None])


def test_a_model_that_gives_more_than_one_tensor() -> None:
    assert not _workload(
        model=_Recurrent, loss=lambda o, t: cross_entropy(o[0][:, 0], t)
    ).is_stackable
    with pytest.raises(UsageError, match=r"a tensor of shape \(1, 2, 2\) for 2"):
        _workload(model=lambda: nn.Sequential(nn.Linear(3, 2), nn.Unflatten(0, (1, -1))))


def test_integer_targets_become_int64() -> None:
    pairs = [(x.numpy(), np.int32(y)) for x, y in zip(X, Y, strict=True)]
    assert torch.equal(_workload(train=pairs, val=pairs).split("train")[1], Y)
    with pytest.raises(UsageError, match=r"train .*\(ndarray, ndarray\).*as_tensor"):
        _workload(train=(X.numpy(), Y.numpy()))


def test_default_metrics() -> None:
    assert list(_workload().metrics) == ["classification_error", "cross_entropy_error"]

    def squared(output: Tensor, target: Tensor) -> Tensor:
        return (output[:, 0] - target) ** 2

    assert _workload(loss=squared).metrics == {"loss": squared}
    given = {"miss": classification_error}
    assert _workload(metrics=given).metrics == given


def test_per_sample_functions() -> None:
    output = torch.tensor([[2.0, 0.0], [0.0, 0.0], [0.0, 1.0]])
    target = torch.tensor([0, 0, 0])
    assert classification_error(output, target).tolist() == [0.0, 0.0, 1.0]
    mean = nn.functional.cross_entropy(output, target)
    assert torch.allclose(cross_entropy(output, target).mean(), mean)


def test_a_map_dataset_is_read_into_tensors() -> None:
    class Rows:
        def __len__(self) -> int:
            return 4

        def __getitem__(self, index: int) -> tuple[Tensor, int]:
            if index >= 4:
                raise IndexError
            return X[index].double(), int(Y[index])

    x, y = _workload(val=Rows()).split("val")
    assert torch.equal(x, X[:4]) and x.dtype == torch.float32
    assert torch.equal(y, Y[:4]) and y.dtype == torch.int64


def test_splits() -> None:
    workload = _workload()
    assert workload.split("train")[0] is X and workload.samples("val") == 4
    for name in ("test", "loss"):
        with pytest.raises(UsageError, match="has train, val"):
            workload.split(name)


def test_weights_follow_the_seed_and_leave_torchs_generator_alone() -> None:
    workload = _workload()
    torch.manual_seed(3)
    before = torch.get_rng_state()
    a, b, c = (workload.build(seed).state_dict()["weight"] for seed in (5, 5, 6))
    assert torch.equal(a, b) and not torch.equal(a, c)
    assert torch.equal(torch.get_rng_state(), before)


def test_a_batch_larger_than_the_data() -> None:
    _workload().check_batches([1, 8])
    with pytest.raises(UsageError, match=r"global batch 16 .*has 8 samples.*at most 8"):
        _workload().check_batches([8, 16])


def _wide() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2))


def _relu() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 2))


def _tanh() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))


def _scaled(gain: float) -> Callable[[], nn.Module]:
    def model() -> nn.Module:
        net = nn.Linear(3, 2)
        nn.init.normal_(net.weight, std=gain)
        return net

    return model


def _times(factor: float) -> type[nn.Module]:
    class Net(nn.Linear):
        def __init__(self) -> None:
            super().__init__(3, 2)

        def forward(self, x: Tensor) -> Tensor:
            return super().forward(x) * factor

    return Net


class _Own(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a = nn.Linear(3, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.a(x) * 2


class _OwnToo(_Own):
    def forward(self, x: Tensor) -> Tensor:
        return self.a(x) * 3


_OwnToo.__name__ = "_Own"


def test_fingerprint_covers_training_inputs() -> None:
    moved = X.clone()
    moved[7, 2] += 1e-6
    different = [
        _workload(),
        _workload(name="v"),
        _workload(train=(moved, Y)),
        _workload(val=(X[1:5], Y[:4])),
        _workload(test=(X[:4], Y[:4])),
        _workload(loss=lambda o, t: cross_entropy(o, t) * 1.1),
        _workload(metrics={"e": classification_error}),
        _workload(model=_wide),
        _workload(model=_relu),
        _workload(model=_tanh),
        _workload(model=_scaled(0.1)),
        _workload(model=_scaled(0.2)),
        _workload(model=_times(0.1)),
        _workload(model=_times(0.2)),
        _workload(model=lambda: _Own()),
        _workload(model=lambda: _OwnToo()),
    ]
    prints = [workload.fingerprint for workload in different]
    assert len(set(prints)) == len(prints)
    assert prints[0] == _workload(train=(X.clone(), Y.clone())).fingerprint
    assert _workload(model=_scaled(0.1)).fingerprint == prints[10]


FACTORY = """
def model():
    {0}
    return nn.Sequential(
        nn.Linear(3, 4),{1}
        nn.ReLU(),
        nn.Linear(4, 2),
    ){2}
"""


def _made_of(tmp_path: Path, source: str) -> str:
    """The fingerprint of a workload whose factory is in a file."""
    path = tmp_path / f"made{len(list(tmp_path.iterdir()))}.py"
    path.write_text(source)
    names: dict[str, Any] = {"nn": nn, "__name__": "made"}
    exec(compile(source, str(path), "exec"), names)
    return _workload(model=names["model"]).fingerprint


def test_fingerprint_ignores_comments_and_docstrings(tmp_path: Path) -> None:
    plain = _made_of(tmp_path, FACTORY.format("pass", "", ""))
    variants = [
        ("pass  # ReLU after all", "  # wide", "\n\n    # and no more"),
        (
            "'''Two layers.\n\n      And a # in it.\n    '''\n    pass",
            "\n        # the middle",
            "  # end",
        ),
    ]
    assert [_made_of(tmp_path, FACTORY.format(*parts)) for parts in variants] == [plain] * 2
    done = [("print('# 1')", "", ""), ("print('# 2')", "", ""), ("pass; x = 'said'", "", "")]
    others = [_made_of(tmp_path, FACTORY.format(*parts)) for parts in done]
    assert len({plain, *others}) == 4


USING = """
import torch
from torch import nn
from shoal.study import Workload, cross_entropy

GAIN = {gain}
WEIGHTS = torch.tensor([1.0, {weight}])

class Base:
    def gain(self):
        return {method}

class Start(Base):
    def __call__(self, layer):
        nn.init.constant_(layer.weight, GAIN * self.gain() * WEIGHTS[1])

def begin(layer):
    {begin}
    Start()(layer)

def unused():
    return {unused}

def model():
    layer = nn.Linear(3, 2)
    begin(layer)
    return layer

def mine():
    data = torch.ones(4, 3), torch.zeros(4, dtype=torch.int64)
    return Workload(name="mine", model=model, loss=cross_entropy, train=data, val=data)
"""


def test_fingerprint_covers_module_globals(tmp_path: Path) -> None:
    parts = {"gain": 1, "weight": 1, "method": 1, "begin": "pass", "unused": 1}
    found: dict[str, str] = {}
    for name in ("nothing", *parts):
        changed = parts | {name: "print()" if name == "begin" else 2}
        (tmp_path / f"{name}.py").write_text(USING.format(**changed))
        found[name] = load_workload(f"{name}.py:mine", base=tmp_path).fingerprint
    assert found["unused"] == found.pop("nothing")
    assert len(set(found.values())) == len(parts)


IMPORTING = """
import torch
from shoal.study import Workload, cross_entropy
import beside_a as a
from beside_b import Base

class Net(Base):
    pass

def model():
    from beside_c import start
    return start(a.scaled(Net()))

def mine():
    data = torch.ones(4, 3), torch.zeros(4, dtype=torch.int64)
    return Workload(name="mine", model=model, loss=cross_entropy, train=data, val=data)
"""

BESIDE = {
    "a": "GAIN = {0}\ndef scaled(net):\n    net.weight.data *= GAIN\n    return net\n",
    "b": "from torch import nn\nclass Base(nn.Linear):\n    def __init__(self):\n"
    "        super().__init__(3, 2)\n        self.weight.data += {0}\n",
    "c": "def start(net):\n    net.bias.data += {0}\n    return net\ndef unused():\n    return {1}\n",
}


def test_fingerprint_covers_sibling_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    found: dict[str, str] = {}
    for changed in ("nothing", "unused", *BESIDE):
        place = tmp_path / changed
        place.mkdir()
        (place / "imports.py").write_text(IMPORTING)
        for name, source in BESIDE.items():
            text = source.format(1 + (changed == name), 1 + (changed == "unused"))
            (place / f"beside_{name}.py").write_text(text)
        found[changed] = load_workload("imports.py:mine", base=place).fingerprint
        for name in BESIDE:
            del sys.modules[f"beside_{name}"]
    assert found.pop("unused") == found["nothing"]
    assert len(set(found.values())) == len(found)


@pytest.mark.slow
@pytest.mark.release_check
def test_a_long_chain_of_functions_is_followed_to_its_end(tmp_path: Path) -> None:
    def printed(last: str) -> str:
        lines = [f"def f{n}(x):\n    return f{n + 1}(x)\n" for n in range(2_000)]
        (tmp_path / f"chain{last}.py").write_text(
            "".join(lines) + f"def f2000(x):\n    return {last}\n"
        )
        names: dict[str, Any] = {"__name__": "chain"}
        source = (tmp_path / f"chain{last}.py").read_text()
        exec(compile(source, str(tmp_path / f"chain{last}.py"), "exec"), names)
        return describe_code(names["f0"])

    assert printed("1").replace("return 1", "return 2") == printed("2") != printed("1")


def test_fingerprint_covers_bound_loss_arguments() -> None:
    def smooth(outputs: Tensor, targets: Tensor, by: float) -> Tensor:
        return cross_entropy(outputs, targets) * by

    losses = [
        lambda: nn.CrossEntropyLoss(reduction="none"),
        lambda: nn.CrossEntropyLoss(reduction="none", label_smoothing=0.1),
        lambda: nn.CrossEntropyLoss(reduction="none", weight=torch.tensor([1.0, 2.0])),
        lambda: partial(smooth, by=1.0),
        lambda: partial(smooth, by=2.0),
    ]
    metrics = {"error": classification_error}
    prints = [_workload(loss=made(), metrics=metrics).fingerprint for made in losses]
    assert len(set(prints)) == len(prints)
    assert prints == [_workload(loss=made(), metrics=metrics).fingerprint for made in losses]


SOURCE = """
import torch
from torch import nn
from shoal.study import Workload, cross_entropy

def mine(*, width: int = 2):
    x, y = torch.rand(16, 3, generator=torch.Generator().manual_seed(0)), torch.arange(16) % 2
    return Workload(
        name="mine",
        model=lambda: nn.Sequential(nn.Linear(3, width), nn.ReLU(), nn.Linear(width, 2)),
        loss=cross_entropy, train=(x, y), val=(x, y),
    )

def nothing():
    return 3
"""


def test_a_users_file(tmp_path: Path) -> None:
    (tmp_path / "task.py").write_text(SOURCE)
    workload = load_workload("task.py:mine", {"width": 5}, base=tmp_path)
    assert workload.name == "mine"
    assert workload.build(0).state_dict()["0.weight"].shape == (5, 3)
    again = load_workload("task.py:mine", {"width": 5}, base=tmp_path)
    other = load_workload("task.py:mine", {"width": 6}, base=tmp_path)
    assert again.fingerprint == workload.fingerprint != other.fingerprint


def test_a_users_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a_users_module.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    assert load_workload("a_users_module:mine").samples("train") == 16


@pytest.mark.parametrize(
    ("reference", "parameters", "text"),
    [
        ("digit_mlp", {}, "Did you mean digits_mlp"),
        ("cifar", {}, "one of: digits_mlp, .*fashion_cnn"),
        ("no_such_module:mine", {}, "cannot be imported"),
        ("missing.py:mine", {}, "no such file"),
        ("task.py:mime", {}, "Did you mean mine"),
        ("task.py:nothing", {}, "returned int"),
        ("task.py:mine", {"widths": 3}, "takes width"),
        ("digits_mlp", {"widths": [0]}, "widths must be"),
        ("digits_mlp", {"width": 3}, "takes widths"),
        ("digits_mlp", {"widths": "32"}, "widths .*got '32'"),
    ],
)
def test_refused_references(
    tmp_path: Path, reference: str, parameters: dict[str, object], text: str
) -> None:
    (tmp_path / "task.py").write_text(SOURCE)
    with pytest.raises(UsageError, match=text) as refusal:
        load_workload(reference, parameters, base=tmp_path)
    assert "\n" not in str(refusal.value)


def test_user_file_error_keeps_its_cause(tmp_path: Path) -> None:
    (tmp_path / "bad.py").write_text("raise RuntimeError('mine')")
    with pytest.raises(UsageError, match=r"RuntimeError \(mine\) at bad\.py, line 1") as caught:
        load_workload("bad.py:f", base=tmp_path)
    # The original exception is chained.
    assert isinstance(caught.value.__cause__, RuntimeError)
    (tmp_path / "bad.py").write_text(SOURCE)
    assert load_workload("bad.py:mine", base=tmp_path).name == "mine"


def test_a_workload_is_compared_by_identity() -> None:
    a = _workload()
    assert a == a and a != dataclasses.replace(a)


def test_splits_type() -> None:
    split: Split = _workload().split("train")
    assert len(split) == 2
