"""``--adapt transformers`` over NCCL: kills under DDP, the script's own FSDP, and ``--replica-size``."""

import pytest

from tests.cuda import stand_in
from tests.cuda.commands import ON_CUDA
from tests.cuda.faulty_job import FaultyJob

pytestmark = ON_CUDA
STEPS = list(range(1, 9))


def create_jobs(directory, options, **variables):
    """Return a job that has not started, and one that torchrun has finished on two GPUs."""
    environment = stand_in.create_environment(4, **variables)
    job, reference = (FaultyJob(directory / name, options, environment) for name in "ab")
    return job, reference.run_torchrun(2)


def assert_own_gpus(job):
    """A process notes its contexts when it exits, so also after it has saved for a lost peer."""
    assert all(mask == 1 << rank for rank, mask in job.read_notes("contexts"))


# A dead peer leaves a sum hanging within a machine. Over a network, NCCL reports it.
@pytest.mark.parametrize(
    ("options", "first", "has_errors"), [("", 0, False), ("--fp16", 1, False), ("--fp16", 0, True)]
)
def test_kills_lose_no_finished_step_and_change_no_file(tmp_path, options, first, has_errors):
    variables = {"CUDA_STAND_IN_REMOTE_ERRORS": 1} if has_errors else {}
    job, reference = create_jobs(tmp_path, options, **variables)
    kills = [f"{place}:kill" for place in ("2:pass", "3:sum", "4:evaluation", "4:save", "6:sum")]
    faults = (f"{(first + i) % 2}:{fault}" for i, fault in enumerate([*kills, "7:pass:raise"]))
    job.run_shoal("--workers=2", " ".join(faults))
    job.assert_same_files(reference)
    assert job.list_updates() == STEPS
    assert_own_gpus(job)


# An epoch has 6 steps. Each hook is named with the steps that have ended before it.
HOOKS = [
    *("0:on_init_end", "0:on_train_begin", "1:on_step_begin", "1:on_substep_end"),
    *("2:on_pre_optimizer_step", "2:on_optimizer_step", "4:on_step_end", "4:on_log"),
    *("4:on_prediction_step", "4:on_evaluate", "4:on_save", "6:on_epoch_end"),
    *("6:on_epoch_begin", "8:on_train_end"),
]


@pytest.mark.parametrize("rank", [0, 1])
def test_a_kill_in_each_hook_changes_no_file(tmp_path, rank):
    job, reference = create_jobs(tmp_path, "")
    faults = " ".join(f"{rank}:{hook}:kill" for hook in HOOKS)
    job.run_shoal(f"--workers=2 --max-restarts={len(HOOKS)}", faults)
    job.assert_same_files(reference)
    assert sorted(set(job.list_updates())) == STEPS


@pytest.mark.parametrize(
    "options",
    ["--fsdp --fp16", """--fsdp --fsdp_config '{"state_dict_type": "SHARDED_STATE_DICT"}'"""],
    ids=["full", "sharded"],
)
def test_the_scripts_fsdp_goes_back_only_after_a_crash(tmp_path, options):
    job, reference = create_jobs(tmp_path, options)
    job.run_shoal("--workers=2", "1:1:pass:term 0:3:pass:stop", exit_code=75)
    job.run_shoal("--workers=2 --resume", "1:6:sum:kill")
    job.assert_same_files(reference)
    assert job.list_updates() == [1, 2, 3, 4, 5, 4, 5, 6, 7, 8]
    assert "can only train on 2 workers" in job.output
    assert_own_gpus(job)


def test_a_sharded_run_resizes_by_whole_replicas(tmp_path):
    job, reference = create_jobs(tmp_path, "--dropout 0")
    job.run_shoal("--workers=2 --replica-size=2", "0:2:pass:4 0:5:update:stop", exit_code=75)
    job.run_shoal("--workers=2 --replica-size=2 --resume")
    job.assert_same_steps(reference)
    assert [size for _, size, _ in job.read_notes("updates")] == [2, 2, 4, 4, 4, 2, 2, 2]
    assert (job.directory / "out/checkpoint-8/pytorch_model_fsdp.bin").exists()
    assert_own_gpus(job)
