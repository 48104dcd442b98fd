"""A script that runs with and without shoal, and ``python sharded.py DIRECTORY CASE...`` to launch it.

A case is ``accelerate-FEATURE-...``. With ``plain`` it is Accelerate alone, in one process. Otherwise it has
two replicas of two workers, or with ``single`` one. An epoch's last step has fewer batches than workers.
With ``whole`` a replica is one worker. With ``default`` the run has the default batch policy and may shrink.
With ``replicated`` it has no ``--replica-size``. With ``bf16`` it uses mixed precision.
With ``large`` the model does not fit on one worker after training.
"""

import contextlib
import os
import signal
import sys
from pathlib import Path

import accelerate
import torch
from torch.distributed.fsdp import FSDPModule
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM

from shoal.integrations.accelerate import Accelerator
from shoal.ports.accelerate.sharding import unsharding

WORKER = os.environ.get("SHOAL_WORKER")
FEATURES: list[str] = []
POLICY = {"batch_policy": "constant:12"}
TOKENS = torch.randint(11, (30, 6), generator=torch.Generator().manual_seed(0))
DATA = [{"input_ids": row, "labels": row.where(row > 1, -100)} for row in TOKENS]


def die_once(feature, rank, number=signal.SIGKILL):
    if feature in FEATURES and torch.distributed.get_rank() == rank:
        with contextlib.suppress(FileExistsError):
            Path(f"died-{feature}").touch(exist_ok=False)
            os.kill(os.getpid(), number)


def count_accumulated():
    """Under the default policy, only a step that covers its whole epoch is the same on any workers."""
    return 15 if "default" in FEATURES else 6


def make_model():
    torch.manual_seed(WORKER == "w1")  # Rank 0's weights count.
    sizes = {"vocab_size": 11, "hidden_size": 8, "intermediate_size": 9, "num_hidden_layers": 2}
    config = LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True, use_cache=False)
    model = LlamaForCausalLM(config)
    passes = []

    def count_pass(layer, _):
        passes.append(layer.training)
        if layer.training:
            assert isinstance(layer, FSDPModule) == bool(WORKER and "replicated" not in FEATURES)
        if passes.count(True) == 8:
            die_once("kill", 0)
        if passes.count(True) == 2:  # This stops a single replica, which is then resumed.
            die_once("killterm", 1, signal.SIGTERM)
        if passes.count(True) and not layer.training:
            die_once("killeval", 1)

    def check_dtype(layer, _):
        is_cast = isinstance(model.model.layers[1], FSDPModule) and "bf16" in FEATURES
        assert layer.weight.dtype == (torch.bfloat16 if is_cast else torch.float32)

    def check_other_inputs(_layer, _args, kwargs):
        assert kwargs["position_embeddings"][0].dtype == torch.float32

    model.model.layers[1].register_forward_pre_hook(count_pass)
    model.model.layers[1].self_attn.register_forward_pre_hook(check_other_inputs, with_kwargs=True)
    model.model.layers[1].mlp.up_proj.register_forward_pre_hook(check_dtype)
    return model


def make_optimizer(parameters):
    return torch.optim.AdamW(parameters, lr=0.01, eps=1e-3)


def run_accelerate():
    options = {"cpu": True, "gradient_accumulation_steps": count_accumulated()}
    options["mixed_precision"] = "bf16" if "bf16" in FEATURES else None
    accelerator = (
        Accelerator(**options, shoal=POLICY) if WORKER else accelerate.Accelerator(**options)
    )
    model = make_model()
    parameters = list(model.parameters())
    model, optimizer, loader, validation = accelerator.prepare(
        model, make_optimizer(parameters), DataLoader(DATA, 2), DataLoader(DATA[:10], 2)
    )
    parameters[-1].requires_grad_(False)
    assert [p.shape for p in parameters] == [p.shape for p in model.parameters()]
    start = int("load" in FEATURES)
    if start:
        accelerator.load_state("../accelerate-plain/out/0")
    for epoch in accelerator.epochs(3, start=start) if WORKER else range(3):
        model.train()
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                if accelerator.sync_gradients:
                    norm = accelerator.clip_grad_norm_(parameters, 0.2)
                optimizer.step()
                optimizer.zero_grad()
        model.eval()
        with torch.no_grad():
            losses = [accelerator.gather_for_metrics(model(**b).loss.repeat(2)) for b in validation]
        accelerator.save({"loss": torch.cat(losses).mean()}, f"out/loss-{epoch}.pt")
        accelerator.save_state(f"out/{epoch}")
    accelerator.end_training()
    accelerator.save_model(model, "out/final")
    accelerator.save(model.state_dict(), "out/saved.pt")
    accelerator.save(accelerator.get_state_dict(model), "out/gathered.pt")
    return model, norm


def run_case(case):
    FEATURES[:] = case.split("-")
    if "default" in FEATURES:
        POLICY.clear()
    if "large" in FEATURES:
        unsharding._measure_room_bytes = lambda _: 0
    save = torch.save

    def save_or_die(*args, **kwargs):
        die_once("killsave", 0)
        save(*args, **kwargs)

    torch.save = save_or_die
    model, scores = run_accelerate()
    stays_sharded = "large" in FEATURES
    assert sum(isinstance(m, FSDPModule) for m in model.modules()) == (3 if stays_sharded else 0)
    save(scores, f"scores-{WORKER}.pt")


def launch(directory, case, resumes):
    from tests.support import forked

    os.makedirs(directory / case / "out", exist_ok=resumes)
    os.chdir(directory / case)
    if "plain" in case:
        return run_case(case)
    workers = "2:2" if "single" in case else "2:4" if "default" in case else "4:4"
    options = f"--workers {workers} --no-report --patience 40 --run-dir run"
    if "replicated" not in case:
        options += f" --replica-size {1 if 'whole' in case else 2}"
    if resumes:
        options += " --resume --workers 3:3 --replica-size 3"
    forked.main(["run", *options.split(), __file__, case])


if __name__ == "__main__" and WORKER:
    run_case(sys.argv[1])
elif __name__ == "__main__":
    for name in sys.argv[2:]:
        context = torch.multiprocessing.get_context("fork")
        for resumes in (False, True) if "killterm" in name else (False,):
            launcher = context.Process(target=launch, args=(Path(sys.argv[1]), name, resumes))
            launcher.start()
            launcher.join()
        (Path(sys.argv[1]) / name / "exit").write_text(str(launcher.exitcode))
