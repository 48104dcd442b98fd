"""The codec of SparseLoCo, and the rule's use of it."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import ShoalError
from shoal.sync import DiLoCo, Signals, SparseLoCo, Stacked, remap_rows
from shoal.sync.top_k import CHUNK, TopKCodec
from tests.faults.counting_worker import LosslessSparseLoCo
from tests.simulation import tiny_simulation

sizes = st.sampled_from([1, 2, 85, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK + 17])
densities = st.sampled_from([1e-9, 0.01, 1 / 32, 0.3, 1.0])


def draw(size, seed=0):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def decode(codec, message):
    total = torch.zeros(codec.size)
    codec.add_to(total, message)
    return total


@given(sizes, densities, st.integers(0, 99), st.sampled_from([1e-12, 1.0, 1e12]))
def test_each_chunk_keeps_its_largest_entries_at_two_magnitudes(size, density, seed, scale):
    codec, vector = TopKCodec(size, density), draw(size, seed) * scale
    message = codec.encode(vector)
    assert message.shape == (codec.message_bytes,)
    kept = max(1, round(density * min(size, CHUNK)))
    for own, sent in zip(vector.split(CHUNK), decode(codec, message).split(CHUNK), strict=True):
        largest = own.abs().topk(min(kept, len(own))).indices.sort().values
        assert sent.nonzero().flatten().tolist() == largest.tolist()
        assert torch.equal(sent[largest].sign(), own[largest].sign())
        assert len(sent[largest].abs().unique()) <= 2
        assert (own - sent).norm() < own.norm()


def test_an_entry_takes_nine_bits_at_the_default_density():
    assert TopKCodec(100 * CHUNK, 1 / 32).message_bytes == 100 * (128 * 9 // 8 + 4)


@given(sizes, densities, st.data())
def test_a_damaged_message_is_refused_or_stays_within_the_format(size, density, data):
    codec = TopKCodec(size, density)
    message = codec.encode(draw(size))
    for _ in range(data.draw(st.integers(1, 4))):
        message[data.draw(st.integers(0, len(message) - 1))] = data.draw(st.integers(0, 255))
    total = torch.zeros(size)
    try:
        codec.add_to(total, message)
    except ShoalError as error:
        assert "Refused" in str(error) and not total.any()
    for chunk in total.split(CHUNK):
        assert chunk.count_nonzero() <= max(1, round(density * min(size, CHUNK)))


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda m: m[:-1], "not a row of"),
        (lambda m: m.float(), "not a row of"),
        (lambda m: torch.cat([m[:4], m[4:] | 255]), "positions instead of"),
        (lambda m: torch.cat([m[:1], m[1:2] | 128, m[2:]]), "negative"),
    ],
)
def test_a_malformed_message_is_refused(damage, reason):
    codec = TopKCodec(CHUNK, 1 / 32)
    with pytest.raises(ShoalError, match=reason):
        decode(codec, damage(codec.encode(draw(CHUNK))))


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_a_diverged_update_is_not_hidden(value):
    codec, vector = TopKCodec(85, 1 / 32), draw(85)
    vector[7] = value
    assert not decode(codec, codec.encode(vector)).isfinite().all()


def move(rule, steps=20):
    """Give three workers fixed updates for 20 steps, and return their weights and the center."""
    exchange, x = Stacked(3), torch.zeros(3, 85)
    state = rule.init(x, exchange)
    for step in range(steps):
        outcome = rule.after_step(state, x + draw((3, 85)) * (step < 20), exchange, Signals())
        x, state = outcome.x, outcome.state
    return x, state.center


@pytest.mark.parametrize("residual", ["replica", "buffer"])
def test_without_compression_it_is_diloco(residual):
    settings = {"sync_every": 4, "outer_lr": 0.7, "outer_momentum": 0.5}
    torch.testing.assert_close(
        move(LosslessSparseLoCo(**settings, residual=residual)), move(DiLoCo(**settings))
    )


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("residual", ["replica", "buffer"])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases("buffer-False")
def test_every_update_arrives_in_the_end(residual, overlap):
    plain = {"outer_lr": 1.0, "outer_momentum": 0.0, "decay": 1.0}
    rule = SparseLoCo(sync_every=1, density=0.25, residual=residual, overlap=overlap, **plain)
    _, center = move(rule, 100)
    torch.testing.assert_close(center[0], 20 * draw((3, 85)).mean(0), rtol=1e-4, atol=1e-4)


def test_a_joiner_does_not_repeat_the_message_that_its_donor_has_sent():
    rule = SparseLoCo(sync_every=1, density=1.0, outer_momentum=0.0, decay=1.0, overlap=True)
    x = torch.ones(1, 1)
    outcome = rule.after_step(rule.init(0 * x, Stacked(1)), x, Stacked(1), Signals())
    x, state = outcome.x.repeat(2, 1), remap_rows(outcome.state, [0, 0], joined=[1])
    for _ in range(3):
        outcome = rule.after_step(state, x, Stacked(2), Signals())
        x, state = outcome.x, outcome.state
    assert state.center.item() == 1.0


@pytest.mark.slow
def test_the_simulator_hides_an_overlapped_round():
    blocking, overlapped = (
        tiny_simulation.run(SparseLoCo(sync_every=4, overlap=overlap)) for overlap in (False, True)
    )
    assert overlapped.rounds == blocking.rounds > 0
    assert overlapped.virtual_seconds < blocking.virtual_seconds
