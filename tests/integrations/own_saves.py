"""A sharded Accelerate script with saves of its own, in three stages. It asserts what it may expect."""

import copy
import os
import pickle
from pathlib import Path

import peft
import pytest
import safetensors.torch
import torch
from torch.distributed.tensor import DTensor, Replicate, distribute_tensor
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM

from shoal import UsageError
from shoal.integrations.accelerate import Accelerator
from shoal.ports.accelerate.sharding import unsharding

TOKENS = torch.randint(11, (4, 6), generator=torch.Generator().manual_seed(0))


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def train(accelerator, model, optimizer, loader):
    for batch in loader:
        accelerator.backward(model(batch, labels=batch).loss)
        optimizer.step()
        optimizer.zero_grad()


def train_plainly(model, optimizer, steps):
    for _ in range(steps):
        model(TOKENS, labels=TOKENS).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def prepare(model):
    accelerator = Accelerator(cpu=True, shoal={"unregistered_state": "ignore"})
    return accelerator, *accelerator.prepare(model, make_optimizer(model), DataLoader(TOKENS, 2))


def check_as_replicated(weight, expected):
    assert weight.placements == (Replicate(),)
    squares = weight.to_local().detach().square().sum()
    torch.distributed.all_reduce(squares, group=weight.device_mesh.get_group())
    torch.testing.assert_close(squares, expected.square().sum())
    rebuilt = distribute_tensor(weight.detach(), weight.device_mesh, weight.placements)
    torch.testing.assert_close(rebuilt.full_tensor(), expected)


def check_refusals(model, reason):
    Path("earlier.pt").write_text("earlier")
    for save in (
        lambda: torch.save({"model": model.state_dict()}, "earlier.pt"),
        lambda: torch.save(model, "earlier.pt"),
        lambda: pickle.dumps(model.state_dict()),
        lambda: safetensors.torch.save_file(model.state_dict(), "earlier.pt"),
        lambda: model.save_pretrained("refused"),
    ):
        with pytest.raises(UsageError, match=rf"{reason}.* call accelerator.save\("):
            save()
    assert Path("earlier.pt").read_text() == "earlier"


def check_directory(directory, plain):
    loaded = LlamaForCausalLM.from_pretrained(directory)
    torch.testing.assert_close(loaded.state_dict(), plain.state_dict())


def check_advice(accelerator, model, plain):
    accelerator.save(model.state_dict(), "advised.pt")
    state = accelerator.get_state_dict(model)
    model.save_pretrained("advised", is_main_process=accelerator.is_main_process, state_dict=state)
    if accelerator.is_main_process:
        torch.testing.assert_close(torch.load("advised.pt"), plain.state_dict())
        check_directory("advised", plain)


def train_in_two_loops(model, plain):
    parameters = list(model.parameters())
    accelerator, _, optimizer, _ = prepared = prepare(model)
    plain_optimizer = make_optimizer(plain)
    train_plainly(plain, plain_optimizer, 1)
    first = copy.deepcopy(plain.state_dict())
    kept = None
    for _ in accelerator.epochs(1):
        train(*prepared)
        kept = copy.deepcopy(model.state_dict())
        if accelerator.is_main_process:
            check_refusals(model, "until training ends")
        check_advice(accelerator, model, plain)
    for one in (model, plain) if kept else (plain,):
        one.lm_head.weight.data.mul_(2)
    if not kept:  # A later worker follows its peers' decision.
        unsharding._measure_room_bytes = lambda _: 0
    for _ in accelerator.epochs(5):
        train(*prepared)
        break
    accelerator.wait_for_everyone()
    train_plainly(plain, plain_optimizer, 1)
    torch.testing.assert_close(parameters, list(plain.parameters()))
    assert type(model) is LlamaForCausalLM
    gathered = {name: value.full_tensor() for name, value in model.state_dict().items()}
    torch.testing.assert_close(gathered, plain.state_dict())
    check_as_replicated(model.lm_head.weight, plain.lm_head.weight)
    torch.testing.assert_close(*(one.state_dict()["state"] for one in (optimizer, plain_optimizer)))
    assert b"shoal" not in pickle.dumps(model)
    accelerator.save_model(model, "final")
    assert safetensors.torch.load_file("final/model.safetensors")
    if kept:  # A later worker only passes through this stage.
        accelerator.fleet.checkpoint()
        accelerator.fleet.save("fleet.safetensors")
        if accelerator.is_main_process:
            torch.save([copy.deepcopy(model), optimizer.state_dict()["state"]], "all.pt")
            loaded, moments = torch.load("all.pt", weights_only=False)
            torch.testing.assert_close(loaded(TOKENS).logits, plain(TOKENS).logits)
            torch.testing.assert_close(moments, plain_optimizer.state_dict()["state"])
            saved = safetensors.torch.load_file("fleet.safetensors")
            torch.testing.assert_close(saved, plain.state_dict())
            assert torch.equal(*(one.generate(TOKENS, max_length=8) for one in (model, plain)))
        model.load_state_dict(kept)
        torch.testing.assert_close(model.state_dict(), first)
        model.load_state_dict(plain.state_dict())
        weight, average = model.lm_head.weight, kept["lm_head.weight"]
        average.lerp_(weight.detach(), 0.5)
        weight.data = average
        torch.testing.assert_close(weight, (first["lm_head.weight"] + plain.lm_head.weight) / 2)
        model.load_state_dict(plain.state_dict())
    accelerator.end_training()


def train_and_merge_without_room_for_the_optimizer(model, plain):
    config = peft.LoraConfig(r=3, task_type="CAUSAL_LM")
    torch.manual_seed(0)
    model, plain = (peft.get_peft_model(one, config) for one in (model, plain))
    plain.load_state_dict(model.state_dict())
    unsharding._measure_room_bytes = lambda _: sum(p.nbytes for p in plain.parameters())
    accelerator, _, optimizer, _ = prepared = prepare(model)
    for _ in accelerator.epochs(2):
        train(*prepared)
        if os.environ["SHOAL_WORKER"] == "w1":
            os.kill(os.getpid(), 9)
    plain_optimizer = make_optimizer(plain)
    train_plainly(plain, plain_optimizer, 2)
    with pytest.raises(UsageError, match="with its optimizer's state needs"):
        torch.save(optimizer.state_dict(), "refused.pt")
    accelerator.save_state("state")
    model.merge_and_unload().save_pretrained("merged")
    if accelerator.is_main_process:
        moments = torch.load("state/optimizer.bin")["state"]
        torch.testing.assert_close(moments, plain_optimizer.state_dict()["state"])
        check_directory("merged", plain.merge_and_unload())
    accelerator.end_training()


def train_without_room(model, plain):
    unsharding._measure_room_bytes = lambda _: 1e9 * torch.distributed.get_rank()
    accelerator, *_ = prepared = prepare(model)
    for _ in accelerator.epochs(1):
        train(*prepared)
    train_plainly(plain, make_optimizer(plain), 1)
    assert isinstance(model.lm_head.weight, DTensor)
    if accelerator.is_main_process:
        check_refusals(model, "The whole model needs")
    check_advice(accelerator, model, plain)


def make_models():
    torch.manual_seed(0)
    sizes = {"vocab_size": 11, "hidden_size": 8, "intermediate_size": 9, "num_hidden_layers": 1}
    model = LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True))
    return model, copy.deepcopy(model)


if __name__ == "__main__":
    models = make_models()
    train_in_two_loops(*models)
    train_and_merge_without_room_for_the_optimizer(*models)
    train_without_room(*make_models())
