"""``ending_worker.py CASE`` trains a state that is large enough for a provisional checkpoint.

After the loop, rank 0 reads shoal's files, overwrites its weights, and saves. The case says where it is killed.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

import shoal
from shoal.fleet.checkpoint import checkpointer, dcp_files

WIDTH = 2600


def kill(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def main(case):
    torch.manual_seed(0)
    model = torch.nn.Linear(WIDTH, WIDTH, bias=False)
    optimizer = torch.optim.Adam(model.parameters())
    fleet = shoal.init(model, optimizer)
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
