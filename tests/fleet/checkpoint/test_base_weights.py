"""Frozen weights that a state holds only as digests."""

import pytest
import torch
from torch import nn

from shoal.errors import UsageError
from shoal.fleet.checkpoint.base_weights import BaseWeights, fill_base_weights
from shoal.fleet.checkpoint.frozen_watch import FrozenWatch


def build(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(128, 128).requires_grad_(False), nn.Linear(128, 128))


def watch(model):
    base = BaseWeights(model)
    base.watch()
    return base


def omit(model, base):
    return base.omit({"model": model.state_dict(), "frozen": ["0.weight"]})


def send(model, base):
    with base.sending_to([base.identity]):
        return omit(model, base)


def test_only_large_frozen_weights_are_omitted_and_the_reader_supplies_them():
    model, reader = build(), build()
    nn.init.zeros_(reader[1].weight)
    tree = send(model, watch(model))
    assert (list(tree["model"]), tree["frozen"]) == (["0.bias", "1.weight", "1.bias"], [])
    reader.load_state_dict(fill_base_weights(tree, reader)["model"])
    torch.testing.assert_close(reader.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_a_weight_that_training_has_changed_is_sent():
    model = build()
    base = watch(model)
    model[0].weight.data[5, 5] += 1
    assert "0.weight" in send(model, base)["model"]


@pytest.mark.parametrize("other", [lambda: build(seed=1), lambda: build().double()])
def test_other_weights_are_refused(other):
    model = build()
    with pytest.raises(UsageError, match=r"differ .* such as 0\.weight"):
        fill_base_weights(send(model, watch(model)), other())


def test_weights_are_found_by_their_name_also_inside_a_wrapper():
    model, reader = (nn.Sequential(build(), build(seed=1)) for _ in range(2))
    tree = send(model, watch(model))
    reader[0] = nn.ModuleDict({"_orig_mod": reader[0]})  # as torch.compile names it
    assert fill_base_weights(tree, reader)["model"]["0.0.weight"] is reader[0]._orig_mod[0].weight
    with pytest.raises(UsageError, match=r"frozen weights differ .* \(2 of 2,"):
        fill_base_weights(tree, nn.Sequential(model[1], model[0]))


@pytest.mark.parametrize(("seed", "is_omitted"), [(0, True), (1, False)])
def test_a_receiver_with_other_weights_gets_them(seed, is_omitted):
    model = build()
    base = watch(model)
    assert "0.weight" in omit(model, base)["model"]
    with base.sending_to([base.identity, watch(build(seed)).identity]):
        sent = omit(model, base)
    assert ("0.weight" not in sent["model"]) == is_omitted


def test_the_stored_digest_does_not_change():
    model = build()
    model[0].weight.data = torch.arange(128.0 * 128).view(128, 128)
    digest = "4cc9cd0d9e53cc8c675daa1c11dd86812986246ddde33fe4b99ef6d31d3361a6"
    assert send(model, watch(model))["base_weights"] == {"0.weight": digest}


def test_members_get_frozen_weights_that_are_no_base():
    """A moving average is as large as the trained weights, and may begin to change at any step."""
    model = build()
    base = watch(model)
    with base.sending_to_members(1, has_run_body=True):
        assert "0.weight" in omit(model, base)["model"]


def write_in_place(weight):
    with torch.no_grad():
        weight[5, 5] += 1


@pytest.mark.parametrize(
    ("write", "found_at"),
    [
        (write_in_place, 10),
        (lambda weight: weight.data.mul_(0.999), 10),
        (lambda weight: setattr(weight, "data", weight.data + 1), 10),
        (lambda weight: weight.data[5, 5].add_(1), 16),
    ],
    ids=["in place", "an average through data", "replaced", "one element through data"],
)
def test_a_check_in_every_step_finds_a_write(write, found_at):
    model = build()[:1]
    base = watch(model)
    constant = []
    for step in range(1, 20):
        if step == 10:
            write(model[0].weight)
        if base.list_constant(model.state_dict(), step):
            constant.append(step)
    assert constant == list(range(1, found_at))
    assert base.found_late == ([] if found_at == 10 else ["0.weight"])


def test_a_check_after_a_pause_reads_all_values():
    model = build()[:1]
    base = watch(model)
    assert base.list_constant(model.state_dict(), 5) == ["0.weight"]
    model[0].weight.data[5, 5] += 1
    assert base.list_constant(model.state_dict(), 7) == []


def test_a_parameter_that_is_or_was_trainable_is_no_base():
    """A sync rule expects those in every state."""
    model = build()
    base = BaseWeights(model)
    model.requires_grad_(False)
    base.watch()
    assert list(send(model, base)["base_weights"]) == ["0.weight"]
    model[0].requires_grad_()
    assert "base_weights" not in send(model, base)


def test_frozen_buffers_are_not_sent_to_a_worker_that_has_them():
    model = nn.Module()
    model.register_buffer("codes", torch.ones(256, 256, dtype=torch.uint8))
    base = BaseWeights(model, lambda: {b: FrozenWatch(b) for b in model.buffers()})
    base.watch()
    assert list(omit(model, base)["model"]) == ["codes"]
    assert send(model, base)["model"] == {}
