"""``ending_worker.py CASE`` trains a state that is large enough for a provisional checkpoint.

After the loop, rank 0 reads shoal's files, overwrites its weights, and saves. The case says where it is killed.
"""

import gc
import os
import signal
import sys
import threading
import time
import weakref
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

import shoal
from shoal.fleet.checkpoint import checkpointer, dcp_files
from shoal.fleet.session import Lifecycle

WIDTH = 2600


def kill(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def fail_late_in_final_vote(world, member):
    """w2 dies when only w1 has the vote's result. The writer w0 then needs a quorum with w1."""
    vote = type(world).vote

    def fail_after(tensor):
        del world.all_reduce
        world.all_reduce(tensor).wait()
        time.sleep(0.3)
        if os.environ["SHOAL_WORKER"] == "w2":
            kill()
        raise world.fail_exchange("a peer has died")

    def vote_and_fail(self, *arguments):
        if member.lifecycle is Lifecycle.FINISHED and os.environ["SHOAL_WORKER"] != "w1":
            type(world).vote = vote
            world.all_reduce = fail_after
        return vote(self, *arguments)

    type(world).vote = vote_and_fail


def drop_model_while_provisional():
    """The checkpoint is completed only after the script has looked for its weight."""
    may_complete, complete = threading.Event(), checkpointer.complete_manifest

    def complete_later(*arguments):
        may_complete.wait()
        complete(*arguments)

    def train():
        model = torch.nn.Linear(WIDTH, WIDTH, bias=False)
        with shoal.init(model, torch.optim.Adam(model.parameters())) as fleet:
            for _ in fleet.epochs(1):
                for x in fleet.batches(torch.randn(8, WIDTH), local_batch=2):
                    fleet.backward(model(x).square().mean())
                    fleet.step()
        return weakref.ref(model.weight)

    checkpointer.complete_manifest = complete_later
    try:
        weight = train()
        gc.collect()
        print("is freed:", weight() is None)
    finally:
        may_complete.set()


def main(case):
    if case == "dropped":
        return drop_model_while_provisional()
    checkpointer.CLAIM_SECONDS = 4.0
    torch.manual_seed(0)
    model = torch.nn.Linear(WIDTH, WIDTH, bias=False)
    optimizer = torch.optim.Adam(model.parameters())
    fleet = shoal.init(model, optimizer)
    if case == "in_doubt":
        fail_late_in_final_vote(fleet._session.world, fleet._session.member)
    if os.environ["SHOAL_WORKER"] == "w0" and os.environ.get("SHOAL_RESUME") != "1":
        if case == "while_writing":
            dcp_files._StoreFile.close = kill
        elif case == "while_provisional":
            checkpointer.complete_manifest = kill
    for _ in fleet.epochs(1):
        for x in fleet.batches(torch.randn(8, WIDTH), local_batch=2):
            with Path("batches").open("a") as file:
                print(fleet.step_count, file=file)
            fleet.backward(model(x).square().mean())
            fleet.step()
    if not fleet.is_primary:
        torch.save(model.weight, "of_peer.pt")
        return
    run_dir = Path(os.environ["SHOAL_RUN_DIR"])
    stored = {"model.weight": torch.empty(WIDTH, WIDTH)}
    dcp.load(stored, checkpoint_id=max(run_dir.glob("checkpoints/step-*")), no_dist=True)
    assert torch.equal(stored["model.weight"], model.weight)
    assert torch.equal(load_file(run_dir / "model.safetensors")["weight"], model.weight)
    weight = model.weight.detach().clone()
    for tensor in (model.weight.data, *optimizer.state[model.weight].values()):
        tensor.zero_()
    torch.save(weight, "own.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
