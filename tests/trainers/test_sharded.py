"""``--adapt transformers`` with sharded state, on CPUs. tests/cuda/test_restarted_trainer.py has more."""

import json
import os
import shlex
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from accelerate import ParallelismConfig

from shoal import UsageError
from shoal.trainers.transformers.sharding import select_hybrid_sharding
from tests.cuda.faulty_job import FaultyJob

DEEPSPEED = Path(sys.prefix, "deepspeed/site-packages")


def make_arguments(**own):
    names = ("deepspeed", "fsdp", "fsdp_config", "parallelism_config")
    return SimpleNamespace(**dict.fromkeys(names) | own)


@pytest.mark.parametrize(
    ("tp_size", "replica_size", "size", "expected"),
    [(1, 2, 2, (1, 2, 1)), (1, 2, 6, (3, 2, 1)), (2, 4, 8, (2, 2, 2))],
)
def test_the_replica_size_sets_the_mesh_and_keeps_other_options(
    tp_size, replica_size, size, expected
):
    own = ParallelismConfig(tp_size=tp_size)
    args = make_arguments(fsdp_config={"cpu_offload": True}, parallelism_config=own)
    select_hybrid_sharding(args, replica_size, size)
    mesh = args.parallelism_config
    assert (mesh.dp_replicate_size, mesh.dp_shard_size, mesh.tp_size) == expected
    assert args.fsdp is True and args.fsdp_config == {"cpu_offload": True}


def test_replicas_of_one_rank_stay_with_ddp():
    select_hybrid_sharding(args := make_arguments(), 1, 4)
    assert args == make_arguments()


def test_fsdp_from_accelerates_variables_keeps_their_options(monkeypatch):
    monkeypatch.setenv("ACCELERATE_USE_FSDP", "true")
    monkeypatch.setenv("FSDP_VERSION", "2")
    select_hybrid_sharding(args := make_arguments(), 2, 4)
    assert args.fsdp is None and args.parallelism_config.dp_replicate_size == 2


@pytest.mark.parametrize(
    ("own", "replica_size", "message"),
    [
        ({"deepspeed": "zero.json"}, 2, "uses DeepSpeed"),
        ({"fsdp": True, "fsdp_config": {"version": 1}}, 2, "uses FSDP1"),
        ({"fsdp": "full_shard", "fsdp_config": '{"fsdp_version": 1}'}, 2, "uses FSDP1"),
        ({"fsdp": True}, 1, "such as 2"),
        ({"parallelism_config": ParallelismConfig(tp_size=2)}, 2, "such as 4"),
    ],
)
def test_options_that_contradict_the_replica_size_are_refused(own, replica_size, message):
    with pytest.raises(UsageError, match=message):
        select_hybrid_sharding(make_arguments(**own), replica_size, 4)


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_a_sharded_run_resumes_at_other_sizes_but_not_unsharded(tmp_path):
    job, reference = (FaultyJob(tmp_path / name, "--use_cpu --dropout 0") for name in "ab")
    job.run_shoal("--workers=4 --replica-size=2", "0:3:pass:stop", exit_code=75)
    job.run_shoal("--workers=2 --resume", exit_code=2)
    assert "checkpoint is that of a sharded trainer" in job.output
    job.run_shoal("--workers=2 --replica-size=2 --resume", "0:6:update:stop", exit_code=75)
    job.run_shoal("--workers=4 --replica-size=4 --resume")
    job.assert_same_steps(reference.run_torchrun(4))
    moments = torch.load(job.directory / "out/checkpoint-8/optimizer.bin")["state"]
    assert {float(each["step"]) for each in moments.values()} == {8}


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.skipif(not DEEPSPEED.exists(), reason="`make test-frameworks` installs DeepSpeed.")
def test_deepspeed_goes_back_only_after_a_crash(tmp_path):
    automatic = ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps")
    config = dict.fromkeys(automatic, "auto")
    config["zero_optimization"] = {"stage": 2, "reduce_bucket_size": 10_000}
    options = f"--use_cpu --deepspeed {shlex.quote(json.dumps(config))}"
    environment = os.environ | {"PYTHONPATH": str(DEEPSPEED)}
    job, reference = (FaultyJob(tmp_path / name, options, environment) for name in "ab")
    reference.run_torchrun(2)
    job.run_shoal("--workers=2", "1:1:pass:term 0:3:pass:stop", exit_code=75)
    job.run_shoal("--workers=2 --resume", "1:6:sum:kill")
    job.assert_same_files(reference)
    assert job.list_updates() == [1, 2, 3, 4, 5, 4, 5, 6, 7, 8]
    assert "can only train on 2 workers" in job.output
