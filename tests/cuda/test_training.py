"""Each kind of training goes through two kills, a shrink, a join, a stop and a resume.

The control is the unported script under torchrun, on the same stand-in.
"""

import functools
import re
import shlex
from dataclasses import dataclass, field

import pytest
import torch

from shoal.launcher.rundir import read_events
from shoal.trainers.attributes import show_path
from tests.cuda.commands import ON_CUDA
from tests.cuda.job import NEVER, Job
from tests.cuda.scripts import task

pytestmark = ON_CUDA

# shoal's own warnings, Python's with a line of shoal's or of the script, and those of torch's C++ code.
OWN_WARNING = re.compile(r"shoal (warning|error)|(src/shoal/\S+|\btrain)\.py:\d+: ")
WARNING = re.compile(rf"{OWN_WARNING.pattern}|\[[WE]\d+ \d")
LOST_DURING_JOIN = re.compile(r"Rendezvous failed: w\d+ is gone")
LOST_SHARD = re.compile(r"The checkpoint at step (\d+) was not written: only 1 of 2 shards")
HELD_BATCH = f"--global-batch {task.GLOBAL_BATCH}"
SPLIT_BATCH = f"--batch-policy split:{task.GLOBAL_BATCH}"


def port_loop(first_epoch):
    return (
        ("import steps\n", "import shoal\nimport steps\n"),
        ("dist.init_process_group(", "shoal.init_process_group()\ndist.init_process_group("),
        (
            f"for epoch in range({first_epoch}, task.EPOCHS)",
            "fleet = shoal.init(model, optimizer)\nfor epoch in fleet.epochs(task.EPOCHS)",
        ),
        (
            "for index, (x, y) in enumerate(loader):",
            "for x, y in (batches := fleet.batches(loader)):\n        index = batches.index",
        ),
    )


@dataclass(frozen=True)
class Training:
    """``command`` follows ``shoal run``, and ``control`` the script's name under torchrun on two GPUs.

    ``edits`` port the script. ``variant`` has those that the control gets too, and ``control_edits`` those
    for the control alone.
    """

    script: str
    command: str
    edits: tuple[tuple[str, str], ...] = ()
    variant: tuple[tuple[str, str], ...] = ()
    control: str = ""
    control_edits: tuple[tuple[str, str], ...] = ()
    workers: int = 2
    fewer_workers: int = 1
    # Those that a kill of one may end. A spare shard starts again when the others end an epoch.
    lost_workers: int = 1
    tolerance: float = 1e-5
    repeats_body: bool = False  # which writes the files through which the test watches it
    variables: dict[str, int] = field(default_factory=dict)


def use_model(call):
    return (("task.make_classifier()", f"task.{call}"),)


def keep_tally(weights):
    """The loop adds to a large tensor after each epoch, and saves it with the weights."""
    return (
        (
            "data = task.make_points()\n",
            "data = task.make_points()\ntally = task.make_tally(device)\n",
        ),
        ("optimizer.zero_grad()\n", "optimizer.zero_grad()\n    tally += epoch\n"),
        (f"save_weights({weights})", f'save_weights({weights} | {{"tally": tally}})'),
    )


# FSDP prefetches a frozen first block for the backward pass, and never waits for it. That is a race.
AWAIT_PREFETCH = (".backward()\n", ".backward()\n        torch.cuda.synchronize()\n")
REGISTER_TALLY = ("optimizer)\nfor epoch", 'optimizer)\nfleet.register("tally", tally)\nfor epoch')
LIGHTNING_TALLY = (
    (
        "trainer = lightning.Trainer(\n",
        """\
class Tally(lightning.Callback):
    tally = task.make_tally()

    def on_train_epoch_end(self, trainer, module):
        self.tally = self.tally.to(module.device) + trainer.current_epoch

    def state_dict(self):
        return {"tally": self.tally}

    def load_state_dict(self, state):
        self.tally = state["tally"]


callback = Tally()
trainer = lightning.Trainer(
    callbacks=[callback],
    enable_checkpointing=False,
""",
    ),
    ("self.state_dict())", 'self.state_dict() | {"tally": callback.tally.to(self.device)})'),
)
# A large state takes another path into a checkpoint that is written during training.
OFTEN = "--checkpoint-every 20"
DDP = functools.partial(Training, "ddp", workers=3, fewer_workers=2, control="--batch 12")
TRAININGS = {
    "ddp": DDP(f"{SPLIT_BATCH} train.py --batch 8", port_loop("scheduler.last_epoch")),
    # NCCL reports each dead peer, as over a network. float16 rounds other batches differently.
    "ddp-fp16-compiled": DDP(
        f"{HELD_BATCH} train.py --batch 8 --fp16-compiled",
        port_loop("scheduler.last_epoch"),
        control="--batch 12 --fp16-compiled",
        tolerance=1e-3,
        repeats_body=True,
        variables={"CUDA_STAND_IN_REMOTE_ERRORS": 1},
    ),
    "restart-mode": DDP(
        f"{HELD_BATCH} --local-batch 4 --resume-args '--resume {{checkpoint}}' --resume-from last.pt "
        "train.py --batch 4 --accumulation {accumulation}",
        workers=2,
        fewer_workers=1,
        lost_workers=2,
    ),
    "fsdp2": Training(
        "fsdp2",
        f"{SPLIT_BATCH} --replica-size 2 train.py --batch 6",
        port_loop("0"),
        control="--batch 12",
        workers=4,
        fewer_workers=2,
        lost_workers=2,
    ),
    "trainer": Training(
        "trainer",
        "train.py",
        (
            (
                "import steps\n",
                "from shoal.integrations.transformers import elastic\nimport steps\n",
            ),
            ("trainer.train()", "elastic(trainer)\ntrainer.train()"),
        ),
        lost_workers=2,
    ),
    "lightning": Training(
        "lightning_fit",
        "train.py",
        (
            (
                "import steps\n",
                "from shoal.integrations.lightning import ShoalStrategy\nimport steps\n",
            ),
            ('    devices=2,\n    strategy="ddp"', "    strategy=ShoalStrategy()"),
        ),
        lost_workers=2,
    ),
    "accelerate": Training(
        "accelerate_loop",
        f"{HELD_BATCH} train.py",
        (
            ("from accelerate import", "from shoal.integrations.accelerate import"),
            ("range(task.EPOCHS)", "accelerator.epochs(task.EPOCHS)"),
        ),
    ),
    "lightning-frozen": Training(
        "lightning_fit",
        "--adapt lightning train.py",
        variant=use_model("make_fine_tuned_classifier()"),
        lost_workers=2,
    ),
    # These are above the sizes of thresholds.py.
    "ddp-large": Training(
        "ddp",
        f"{SPLIT_BATCH} {OFTEN} train.py --batch 12",
        (*port_loop("scheduler.last_epoch"), REGISTER_TALLY),
        variant=(*use_model("make_large_classifier()"), *keep_tally("classifier.state_dict()")),
        control="--batch 12",
    ),
    "fsdp2-large": Training(
        "fsdp2",
        f"{SPLIT_BATCH} {OFTEN} --replica-size 2 train.py --batch 6",
        (*port_loop("0"), REGISTER_TALLY),
        variant=(*use_model("make_large_classifier(shards=2)"), *keep_tally("weights")),
        control="--batch 12",
        control_edits=(AWAIT_PREFETCH,),
        workers=4,
        fewer_workers=2,
        lost_workers=2,
    ),
    "trainer-large": Training(
        "classifier_trainer",
        f"--adapt transformers {OFTEN} train.py",
        variant=use_model("make_large_classifier()"),
        lost_workers=2,
    ),
    "lightning-large": Training(
        "lightning_fit",
        f"--adapt lightning {OFTEN} train.py",
        variant=(*use_model("make_large_classifier()"), *LIGHTNING_TALLY),
        lost_workers=2,
    ),
}
CORE = ("fsdp2",)


@pytest.fixture(scope="module")
def run_control(tmp_path_factory):
    @functools.cache
    def run(script, variant, arguments):
        job = Job(tmp_path_factory.mktemp("torchrun"), script, variant)
        job.run_torchrun(2, arguments)
        return job.read_weights()

    return run


def assert_own_gpus(workers):
    """Each worker has a context on one GPU only, and keeps no communicator of an earlier membership."""
    masks = [worker["context_mask"] for worker in workers]
    assert all(mask.bit_count() == 1 for mask in masks) and len(set(masks)) == len(masks), workers
    assert all(worker["communicators"] <= 3 for worker in workers), workers


def disturb(job, command, workers, fewer_workers, lost_workers=1):
    arguments = shlex.split(command)
    job.hold(task.STEPS_PER_EPOCH + 1)
    with job.launch(workers, arguments, exit_code=75):
        before = job.step_until_size(workers)
        for rank in (0, workers - 1):
            killed = job.kill_rank(rank)
            after = job.step_until_size(workers, without=killed)
            assert_own_gpus(after)
            survivors = {one["pid"] for one in before} & {one["pid"] for one in after}
            assert len(survivors) >= workers - lost_workers
            before = after
        for size in (fewer_workers, workers):
            job.resize(size)
            assert_own_gpus(job.step_until_size(size))
        job.stop()
    stopped_at = job.held_step
    with job.launch(workers, ["--resume", *arguments]):
        job.step_until(job.list_workers, "the resume")
        assert job.list_workers()[0]["step"] >= stopped_at - 2 * task.STEPS_PER_EPOCH > 0
        job.hold(NEVER)


def is_about_a_kill(job, line):
    """A killed worker may have been joining, or writing its shard of a periodic checkpoint."""
    if lost := LOST_SHARD.search(line):
        kills = re.findall(r"w\d+ failed at step (\d+)", job.output)
        return any(int(lost[1]) <= int(step) for step in kills)
    return bool(LOST_DURING_JOIN.search(line))


def list_warnings(job):
    logs = [job.output, *(path.read_text() for path in job.run_dir.glob("logs/*.log"))]
    lines = [line for log in logs for line in log.splitlines()]
    # With a restarted trainer, DDP and torch's own process group warn as under torchrun.
    is_restarted = any(event.get("restarts_trainer") for event in read_events(job.run_dir))
    pattern = OWN_WARNING if is_restarted else WARNING
    return [line for line in lines if pattern.search(line) and not is_about_a_kill(job, line)]


def test_a_prefetch_that_the_backward_pass_does_not_use_is_no_race(tmp_path, run_control):
    variant = use_model("make_fine_tuned_classifier()")
    job = Job(tmp_path, "fsdp2", (*variant, *port_loop("0")))
    with job.launch(2, ["--replica-size", "2", "train.py", "--batch", "12"]):
        pass
    expected = run_control("fsdp2", (*variant, AWAIT_PREFETCH), "--batch 12")
    torch.testing.assert_close(job.read_weights(), expected)


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.cuda_core] * (name in CORE)) for name in TRAININGS],
)
def test_a_disturbed_run_ends_with_the_weights_of_torchrun(tmp_path, run_control, name):
    training = TRAININGS[name]
    edits = (*training.variant, *training.edits)
    job = Job(tmp_path, training.script, edits, **training.variables)
    disturb(job, training.command, training.workers, training.fewer_workers, training.lost_workers)
    control_edits = (*training.variant, *training.control_edits)
    expected = run_control(training.script, control_edits, training.control)
    torch.testing.assert_close(job.read_weights(), expected, atol=training.tolerance, rtol=0)
    if training.repeats_body:
        assert {"the script writes" in warning for warning in list_warnings(job)} == {True}
    elif name != "restart-mode":  # There, torch's own process group reports lost peers.
        assert list_warnings(job) == []
    if OFTEN in training.command:
        assert "checkpoint" in {event["kind"] for event in read_events(job.run_dir)}
    if "--adapt" in training.command:
        (path,) = max(job.run_dir.glob("checkpoints/step-*")).glob("*tensors.pt")
        stored = list(map(show_path, torch.load(path, "cpu")))
        assert stored and "model.layers.0.second.weight" not in stored
        assert all(name.removeprefix("model.") in expected for name in stored)


def compute_loss(weights):
    model = task.make_classifier()
    model.load_state_dict(weights)
    x, y = task.make_points().tensors
    return torch.nn.functional.cross_entropy(model(x), y).item()


# With the script's momentum and such short rounds, the paper's outer momentum makes the loss oscillate.
@pytest.mark.parametrize(
    "rule",
    ["leader:sync_every=2", "diloco:sync_every=2,outer_lr=0.7,outer_momentum=0.5"],
    ids=["leader", "diloco"],
)
def test_a_disturbed_port_learns_under_a_sync_rule(tmp_path, rule):
    job = Job(tmp_path, "ddp", TRAININGS["ddp"].edits)
    arguments = "--batch 4 --accumulation 2 --fp16-compiled"
    disturb(job, f"--sync {rule} train.py {arguments}", workers=3, fewer_workers=2)
    first_loss = compute_loss(task.make_classifier().state_dict())
    assert compute_loss(job.read_weights()) < 0.6 * first_loss
    assert job.read_summary()["samples_missed"] == 0
    assert list_warnings(job) == []


@pytest.mark.parametrize("rule", ["Leader", "DiLoCo", "SparseLoCo"])
def test_a_disturbed_sync_rule_learns_as_under_torchrun(tmp_path, rule):
    """The weights depend on who took part in each round, so only the loss can be compared."""
    job, control = (Job(tmp_path / name, "sync_rule") for name in ("shoal", "torchrun"))
    disturb(job, f"train.py {rule}", workers=3, fewer_workers=2)
    control.run_torchrun(2, rule)
    first_loss = compute_loss(task.make_classifier().state_dict())
    gain, control_gain = (first_loss - compute_loss(one.read_weights()) for one in (job, control))
    assert gain > 0.7 * control_gain > 0.1
    assert job.read_summary()["samples_missed"] == 0
    assert list_warnings(job) == []
