"""bitsandbytes' layers cannot load all that they save, and its paged optimizers load into other memory.

``make test-frameworks-core`` runs these with the library, which the other tests must not find.
"""

import pytest
import torch
from torch import nn

import shoal
from shoal._support.tensors import states_equal
from shoal._support.trees import read_bytes
from shoal.errors import UsageError
from shoal.fleet.checkpoint.frozen import list_frozen
from shoal.fleet.state.weights import find_copied_parameter, load_model_state
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers
from tests.survivors import survivors

bnb = pytest.importorskip("bitsandbytes")
pytestmark = pytest.mark.filterwarnings("ignore:MatMul8bitLt", "ignore:Paged optimizers")

DATA = torch.randn(24, 1024, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def skip_compilation():
    """The library would compile its kernels for CPUs, which takes a minute."""
    with torch.compiler.set_stance("force_eager"):
        yield


def build(bits, seed=0):
    """The 4-bit layer's scales have 64 KiB. Its bias trains, so the layer as a whole is not frozen."""
    torch.manual_seed(seed)
    if bits == 4:
        base = bnb.nn.Linear4bit(1024, 1024, quant_type="nf4", compress_statistics=False)
    else:
        base = bnb.nn.Linear8bitLt(1024, 1024, has_fp16_weights=False)
    return nn.Sequential(base, nn.Linear(1024, 8)).to("cpu")


def train(model, world=None, *, epochs=1, kind=bnb.optim.AdamW8bit, **options):
    optimizer = kind([p for p in model.parameters() if p.requires_grad], lr=1e-3)
    with shoal.init(model, optimizer, world=world, batch_policy="constant:4", **options) as fleet:
        for _ in fleet.epochs(epochs):
            for x in fleet.batches(DATA, local_batch=2):
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
    return model.state_dict(), optimizer


@pytest.mark.parametrize("bits", [4, 8])
def test_a_quantized_base_goes_through_a_failure_and_a_join(bits, caplog):
    expected, _ = train(build(bits))
    script = ThreadScript(kills={1: 2}, joins={2: 4})
    results = run_workers(3, lambda world: train(build(bits), world), script)
    finished = survivors(results, script)
    assert len(finished) == 2
    for state, _ in finished:
        torch.testing.assert_close(state, expected, rtol=0, atol=1e-6)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("bits", [4, 8])
def test_a_quantized_base_resumes_and_is_stored_once(bits, tmp_path):
    train(build(bits), run_dir=tmp_path)
    state, _ = train(build(bits), epochs=2, run_dir=tmp_path, resume=True)
    assert states_equal(state, train(build(bits), epochs=2)[0])
    files = list(tmp_path.glob("checkpoints/*/frozen-*"))
    assert len(files) == 2 * len({file.stat().st_ino for file in files}) > 0


@pytest.mark.parametrize("kind", [bnb.optim.AdamW8bit, bnb.optim.PagedAdamW8bit])
def test_a_resume_applies_the_settings_that_the_script_gave_to_one_weight(
    kind, monkeypatch, tmp_path
):
    """The optimizer reads them in the first step of each process."""
    manager = bnb.optim.GlobalOptimManager.get_instance()

    def resume(epochs):
        monkeypatch.setattr(manager, "pid2config", {})
        monkeypatch.setattr(manager, "index2config", {})
        monkeypatch.setattr(manager, "module_weight_config_triple", [])
        model = build(4)
        manager.register_module_override(model[1], "weight", {"lr": 0.0, "optim_bits": 32})
        state, optimizer = train(model, epochs=epochs, kind=kind, run_dir=tmp_path, resume=True)
        assert set(optimizer.state[model[1].weight]) == {"step", "state1", "state2"}
        return state

    resume(1)
    assert torch.equal(resume(2)["1.weight"], build(4)[1].weight)


def test_the_scales_of_a_frozen_weight_are_frozen_too():
    assert list_frozen(build(4)) == ["0.weight", "0.weight.absmax"]


def test_other_scales_than_the_models_own_are_refused():
    with pytest.raises(UsageError, match=r"cannot load 0\.weight\.absmax .* its own value differs"):
        load_model_state(build(4), build(4, seed=1).state_dict())


def test_a_resume_with_another_quantization_names_the_base(tmp_path):
    train(build(4), run_dir=tmp_path)
    model = build(4)
    model[0].weight.quant_state.blocksize = 128
    with pytest.raises(UsageError, match=r"quantized weights differ .* such as 0\.weight\."):
        train(model, epochs=2, run_dir=tmp_path, resume=True)


def test_a_registered_quantized_module_resumes(tmp_path):
    def resume(bias):
        model, teacher = nn.Linear(1024, 1), build(4)
        nn.init.constant_(teacher[0].bias, bias)
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
        with shoal.init(model, optimizer, run_dir=tmp_path, resume=True) as fleet:
            fleet.register("teacher", teacher)
            for x in fleet.steps(DATA, local_batch=2, max_steps=bias):
                fleet.backward(model(x).mean())
                fleet.step()
        return teacher[0].bias

    resume(1)
    assert resume(2).eq(1).all()


def test_reading_and_comparing_a_weight_does_not_move_its_scales(monkeypatch):
    model, other = build(4), build(4, seed=1)
    moves = []
    monkeypatch.setattr(bnb.functional.QuantState, "to", lambda _, device: moves.append(device))
    weights = model.state_dict(keep_vars=True)
    assert len(read_bytes(model[0].weight)) == model[0].weight.nbytes
    assert states_equal(model.state_dict(), weights)
    found = find_copied_parameter(model, other.state_dict(), lambda: [build(4)], ignored=[])
    assert found == "0.weight"
    assert len(moves) == 0


class MarkedPages(bnb.optim.PagedAdamW8bit):
    """Marks what a GPU's optimizer would allocate in managed memory."""

    def get_state_buffer(self, p, dtype=torch.float32):
        buffer = super().get_state_buffer(p, dtype)
        buffer.is_marked = True
        return buffer


def test_a_joiners_optimizer_is_paged_like_its_peers():
    script = ThreadScript(joins={1: 2}, failures={4: [0]})
    expected, _ = train(build(4), kind=MarkedPages)
    results = run_workers(2, lambda world: train(build(4), world, kind=MarkedPages), script)
    for state, optimizer in results:
        torch.testing.assert_close(state, expected, rtol=0, atol=1e-6)
        moments = [each[key] for each in optimizer.state.values() for key in ("state1", "state2")]
        assert [hasattr(moment, "is_marked") for moment in moments] == [True] * 6
