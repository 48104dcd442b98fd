"""Scripts that store their rank, through failures of real processes. The oracle is real DDP."""

import os
import runpy
import sys

import pytest
import torch

from tests.fleet.default_group.launching import launch, run_ranks

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

# A contrastive loss with a stored offset, a seed per rank, an anchor that is copied after the wrapper,
# and a folder and a decision that only rank 0 has.
SCRIPT = """
import os, sys, torch, shoal, torch.distributed as dist
from torch.distributed.nn.functional import all_gather
from torch.utils.data import DataLoader, DistributedSampler
output, fault = sys.argv[1:]
name = os.environ.get("SHOAL_WORKER")
if name:
    shoal.init_process_group()
dist.init_process_group("gloo")
rank = int(os.environ["RANK"])
if rank == 0:
    path = output + ".pt"
data = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
loader = DataLoader(data, 4, sampler=DistributedSampler(data, shuffle=False))
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 3))
anchor = model.module.weight.detach().clone()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
fleet = name and shoal.init(model, optimizer)
def fail(place, step=4):
    if name == "w0" and fleet.step_count == step and fault.endswith(place):
        if fault.startswith("kill"):
            os.kill(os.getpid(), 9)
        raise OSError("no space")
for epoch in fleet.epochs(5) if fleet else range(5):
    for x in fleet.batches(loader) if fleet else loader:
        fail("forward")
        z = model(x)
        loss = torch.nn.functional.cross_entropy(z @ torch.cat(all_gather(z)).T, 4 * rank + torch.arange(4))
        loss = loss + (model.module.weight - anchor).square().sum()
        fleet.backward(loss) if fleet else loss.backward()
        fail("update")
        dist.all_reduce(torch.ones(1))
        fleet.step() if fleet else (optimizer.step(), optimizer.zero_grad())
        fail("body")
        dist.barrier()
    stop = [epoch == 2 if rank == 0 else None]
    dist.broadcast_object_list(stop)
    if stop[0]:
        if not fleet:
            break
        fleet.stop()
        fail("end", 9)
if rank == 0:
    torch.save([epoch if not fleet else fleet.epoch - 1, model.state_dict()], path)
"""


def run_rank(rank, script, output):
    os.environ["RANK"] = str(rank)
    sys.argv = [script, output, "none"]
    runpy.run_path(script)


@pytest.fixture(scope="module")
def script(tmp_path_factory):
    path = tmp_path_factory.mktemp("ddp") / "train.py"
    path.write_text(SCRIPT)
    run_ranks(path.parent, run_rank, str(path), str(path.parent / "ddp"))
    return path


def assert_equals_ddp(directory, script):
    expected = torch.load(script.parent / "ddp.pt")
    torch.testing.assert_close(torch.load(directory / "out.pt"), expected)


@pytest.mark.parametrize(
    "fault",
    ["kill in forward", "kill at end", "raise in forward", "raise in update", "raise in body"],
)
@pytest.mark.ci_cases("kill at end", "raise in update")
def test_a_script_with_stored_ranks_equals_ddp_when_rank_zero_is_replaced(tmp_path, script, fault):
    code, log = launch(tmp_path, "--workers", "2:2", script, tmp_path / "out", fault)
    assert code == 0 and "before training" not in log and "`break`" not in log, log
    assert_equals_ddp(tmp_path, script)
    assert (tmp_path / "run/logs/w2.log").exists()
    assert (tmp_path / "run/model.safetensors").exists()


@pytest.mark.release_check
def test_an_exception_before_a_collective_is_the_diagnosis(tmp_path, script):
    options = "--workers", "2:2", "--max-restarts", 0
    code, log = launch(tmp_path, *options, script, tmp_path / "out", "raise in body")
    assert code == 1 and "The traceback above ends in OSError: no space" in log, log


def test_a_replacement_that_ends_in_its_set_up_is_reported_with_its_output(tmp_path):
    guard = "if rank == 0:\n    if name != 'w0':\n        print('It exists.')\n        sys.exit()\n"
    (script := tmp_path / "train.py").write_text(SCRIPT.replace("if rank == 0:\n", guard, 1))
    code, log = launch(tmp_path, "--workers", "2:2", script, tmp_path / "out", "kill in forward")
    assert code == 1 and "Its last output: It exists." in log, log
    assert list((tmp_path / "run/checkpoints").glob("step-*4"))


RAISING_UNDER_A_RULE = """
import os, torch, shoal
model = torch.nn.Linear(4, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), sync=shoal.sync.Leader())
for epoch in fleet.epochs(2):
    for x in fleet.batches(torch.ones(16, 4), local_batch=4):
        fleet.backward(model(x).mean())
        fleet.step()
    if os.environ["SHOAL_WORKER"] == "w1":
        raise OSError("no space")
    fleet.gather(epoch)
"""


@pytest.mark.release_check
def test_an_exception_before_a_gather_fails_only_that_worker_under_a_sync_rule(tmp_path):
    (tmp_path / "train.py").write_text(RAISING_UNDER_A_RULE)
    code, log = launch(tmp_path, "--workers", "2:2", tmp_path / "train.py")
    assert code == 0, log
    assert "left the loop while the others" in (tmp_path / "run/logs/w1.log").read_text()


BREAKING = """
import os, sys, torch, shoal
shoal.init_process_group()
model = torch.nn.Linear(4, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
for x in fleet.steps(torch.ones(64, 4), local_batch=4, max_steps=8):
    if os.environ["SHOAL_WORKER"] == "w0" and fleet.step_count == 3:
        break
    fleet.backward(model(x).mean())
    fleet.step()
print("ended at", fleet.step_count)
"""


def test_the_others_do_not_wait_for_the_replacement_of_a_worker_that_breaks(tmp_path):
    (tmp_path / "train.py").write_text(BREAKING)
    code, log = launch(tmp_path, "--workers", "2:2", tmp_path / "train.py")
    assert code == 0 and "ended at 8" in (tmp_path / "run/logs/w1.log").read_text(), log


WAITING = """
import os, sys, torch, shoal, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
shoal.init_process_group()
rank = int(os.environ.get("RANK", 0))
dist.barrier()
data = torch.ones(64, 4)
loader = DataLoader(data, 4, sampler=DistributedSampler(data))
model = torch.nn.Linear(4, 1)
sync = {"leader": shoal.sync.Leader, "easgd": shoal.sync.EASGD, "none": lambda: None}[sys.argv[1]]()
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.001), sync=sync)
for epoch in fleet.epochs(None):
    for x in fleet.batches(loader):
        fleet.backward(model(x).square().mean())
        fleet.step()
    names = fleet.gather(os.environ["SHOAL_WORKER"])
    if "w0" not in names and len(names) == int(sys.argv[2]):
        fleet.stop()
print("ended", rank, fleet.rank, fleet.is_primary)
"""


def launch_with_kill(directory, workers, *arguments, source=WAITING):
    (directory / "train.py").write_text(source)
    (directory / "kill.toml").write_text('[[event]]\nat_step = 3\nkill = 1\nname = "w0"')
    options = "--workers", workers, "--script", directory / "kill.toml"
    code, log = launch(directory, *options, directory / "train.py", *arguments)
    assert code == 0, log
    return {path.stem: path.read_text() for path in (directory / "run/logs").glob("w*.log")}


@pytest.mark.parametrize("rule", ["none", "leader", "easgd"])
@pytest.mark.ci_cases("none")
def test_a_scripted_kill_at_a_fixed_size_rehearses_a_replacement(tmp_path, rule):
    logs = launch_with_kill(tmp_path, "2:2", rule, 2)
    assert "ended 1 1 False" in logs["w1"] and "ended 0 0 True" in logs["w2"], logs


@pytest.mark.parametrize("variable", ["RANK", "LOCAL_RANK"])
@pytest.mark.release_check
def test_the_last_survivor_starts_again_as_rank_zero(tmp_path, variable):
    source = WAITING.replace('get("RANK", 0)', f'get("{variable}", 0)')
    log = launch_with_kill(tmp_path, 2, "none", 1, source=source)["w2"]
    assert "ended 0 0 True" in log


SPLIT_OPTIMIZER = """
import os, sys, torch, shoal, torch.distributed as dist
shoal.init_process_group()
class Split(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        weights = self.param_groups[0]["params"]
        own = weights[dist.get_rank()]
        own -= 0.1 * self.state[own].setdefault("sum", torch.zeros_like(own)).mul_(0.9).add_(own.grad)
        if os.environ["SHOAL_WORKER"] == "w0" and fleet.step_count == 3 and sys.argv[2] == "optimizer":
            os.kill(os.getpid(), 9)
        dist.all_gather(weights, own)
torch.manual_seed(0)
model, data = torch.nn.Sequential(*(torch.nn.Linear(4, 4, bias=False) for _ in "ab")), torch.randn(48, 4)
fleet = shoal.init(model, Split(model.parameters()))
for x in fleet.steps(data, local_batch=4, max_steps=6, shuffle=False):
    if os.environ["SHOAL_WORKER"] == "w0" and fleet.step_count == 3 and sys.argv[2] == "forward":
        os.kill(os.getpid(), 9)
    fleet.backward(model(x).square().mean())
    if fleet.step() and fleet.step_count == 2:
        fleet.checkpoint()
if fleet.is_primary:
    torch.save(model.state_dict(), sys.argv[1])
"""


@pytest.mark.parametrize("place", ["forward", "optimizer"])
@pytest.mark.ci_cases("optimizer")
def test_an_optimizer_that_is_split_by_rank_survives_a_kill(tmp_path, place):
    (tmp_path / "train.py").write_text(SPLIT_OPTIMIZER)
    code, log = launch(tmp_path, "--workers", "2:2", tmp_path / "train.py", tmp_path / "out", place)
    assert code == 0 and "differs" not in log, log
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4, bias=False) for _ in "ab"))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for x in torch.randn(48, 4).split(8):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    torch.testing.assert_close(torch.load(tmp_path / "out"), model.state_dict())
