"""Train through failures on two machines, and compare the result with torchrun's.

A machine is a launcher with its own ``NCCL_HOSTID``, so NCCL connects the two through sockets. If the GPUs
are too few, the workers share them.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from benchmarks.gpu.jobs import (
    SCRIPTS,
    SHOAL,
    TORCHRUN,
    Bench,
    Job,
    Note,
    RowFailure,
    find_free_port,
)

MACHINES = 2
LOCAL_BATCH = 8
# Each is a kind of `probe.strike`, and the machine on which it happens.
FAULTS = (("kill", 1), ("kill", 0), ("assertion", 1), ("out-of-memory", 1), ("silence", 1))
STEPS = 120
KILLS = 10
KILL_STEPS = 200
# Of the distance that torchrun's weights have moved. One step more or less is over 1 / STEPS of it.
TOLERANCE = 1e-3
# A sync rule has other weights than torchrun. Its loss must fall by this share of torchrun's fall.
MIN_PROGRESS = 0.5


@dataclass(frozen=True)
class Training:
    """A script of ``scripts/`` with its arguments, and the options and workers of each machine."""

    script: tuple[str, ...]
    options: tuple[str, ...]
    workers: int = 1
    has_sync_rule: bool = False

    @property
    def restarts_ranks(self) -> bool:
        return any(option.startswith("--adapt") for option in self.options)


_LOOP = ("loop.py", "small")
TRAININGS = {
    "port": Training(_LOOP, (f"--batch-policy=split:{2 * LOCAL_BATCH}",)),
    "fsdp2": Training(
        (*_LOOP, "--shard"), (f"--batch-policy=split:{4 * LOCAL_BATCH}", "--replica-size=2"), 2
    ),
    "trainer": Training(("trainer.py", "llama-small"), ("--adapt=transformers",)),
    "lightning": Training(("lightning_fit.py",), ("--adapt=lightning",)),
    "leader": Training(_LOOP, ("--sync=leader:sync_every=2",), has_sync_rule=True),
    "diloco": Training(_LOOP, ("--sync=diloco:sync_every=2",), has_sync_rule=True),
}


class DisturbedRun:
    """A training under shoal whose workers bring about ``faults``, one after the other."""

    def __init__(
        self, bench: Bench, training: Training, faults: Sequence[tuple[str, int]], steps: int
    ) -> None:
        self._bench = bench
        self._training = training
        self._faults = faults
        self._port = find_free_port()
        self._token = secrets.token_hex(16)
        self.job = bench.create_job(
            "shoal",
            steps=steps,
            local_batch=LOCAL_BATCH,
            workers=MACHINES * training.workers,
            faults=faults,
            fails_in_rounds=training.has_sync_rule,
            is_ported=True,
        )
        for machine in range(MACHINES):
            self._start_machine(machine)

    def _start_machine(self, machine: int) -> None:
        workers = self._training.workers
        options = [f"--join=127.0.0.1:{self._port}"]
        if machine == 0:
            options = [f"--port={self._port}", f"--gather-machines={MACHINES}"]
            options += self._training.options
        script, *arguments = self._training.script
        options += [f"--workers={workers}", "--share-gpus", f"--run-dir=run-{machine}"]
        self.job.start(
            [*SHOAL, *options, "--no-report", SCRIPTS / script, *arguments],
            CUDA_VISIBLE_DEVICES=self._bench.name_gpus(machine * workers, workers),
            BENCH_MACHINE=str(machine),
            SHOAL_TOKEN=self._token,
        )

    def finish(self) -> None:
        """Record each pause, from the fault until a step has been completed, and wait for the end."""
        pauses: list[dict[str, object]] = []
        self._bench.values["pauses"] = pauses
        for index, (kind, machine) in enumerate(self._faults):
            seconds = self._follow_fault(index, kind, machine)
            pauses.append({"fault": kind, "machine": machine, "seconds": round(seconds, 2)})
        self.job.wait_for_end()
        self._bench.values["warnings"] = self.job.list_warnings()
        summary = json.loads((self.job.directory / "run-0" / "summary.json").read_text())
        if self._training.restarts_ranks:
            return self._check_lost_steps(summary)
        # The summary takes a worker that has raised for a survivor that failed.
        raised = sum(kind in ("assertion", "out-of-memory") for kind, _ in self._faults)
        limits = {"restarts_of_survivors": raised, "samples_missed": 0}
        if not self._training.has_sync_rule:  # There, a lost worker's round is trained again.
            limits["samples_repeated"] = 0
        if wrong := {name: summary[name] for name in limits if summary[name] > limits[name]}:
            raise RowFailure(f"The summary has {wrong}.")
        self._check_survivors()

    def _check_lost_steps(self, summary: dict[str, Any]) -> None:
        self._bench.values["lost_steps"] = lost = summary["lost_steps"]
        if lost is None or lost > len(self._faults):
            raise RowFailure(f"{len(self._faults)} faults have lost {lost} steps.")

    def _follow_fault(self, index: int, kind: str, machine: int) -> float:
        job = self.job
        fault = job.wait_for(lambda: job.read_notes("fault")[index:], f"fault {index} ({kind})")[0]
        if kind != "silence":
            return self._measure_pause(fault)
        with job.vanishing(machine):
            self._start_machine(MACHINES)
            return self._measure_pause(fault)

    def _measure_pause(self, fault: Note) -> float:
        job = self.job
        reached = max(one["step"] for one in job.read_notes("step") if one["time"] < fault["time"])
        later = job.wait_for(
            lambda: [note for note in job.read_notes("step") if note["step"] > reached],
            f"a step after the fault {fault['fault']}",
        )
        return later[0]["time"] - fault["time"]

    def _check_survivors(self) -> None:
        """A worker that fails by itself is replaced too, so the weights alone would not show it."""
        workers = self._training.workers
        lost = sum(workers if kind == "silence" else 1 for kind, _ in self._faults)
        steps = self.job.read_notes("step")
        replacements = len({note["pid"] for note in steps}) - MACHINES * workers
        self._bench.values["replacements"] = replacements
        # A spare shard starts again when the others go on without it.
        if not lost <= replacements <= lost + (workers - 1) * len(self._faults):
            raise RowFailure(f"The faults ended {lost} workers, but {replacements} have joined.")


def start_torchrun(bench: Bench, training: Training) -> Job:
    """Run the same script undisturbed. Each rank is a machine, because ranks may share a GPU."""
    ranks = MACHINES * training.workers
    job = bench.create_job("torchrun", steps=STEPS, local_batch=LOCAL_BATCH, workers=ranks)
    options = [f"--nnodes={ranks}", "--master-addr=127.0.0.1", f"--master-port={find_free_port()}"]
    script, *arguments = training.script
    for rank in range(ranks):
        job.start(
            [*TORCHRUN, *options, f"--node-rank={rank}", SCRIPTS / script, *arguments],
            CUDA_VISIBLE_DEVICES=bench.name_gpus(rank, 1),
            NCCL_HOSTID=f"machine-{rank}",
        )
    return job


def survive(name: str, bench: Bench) -> None:
    training = TRAININGS[name]
    reference = start_torchrun(bench, training)
    run = DisturbedRun(bench, training, FAULTS, STEPS)
    run.finish()
    reference.wait_for_end()
    if training.has_sync_rule:
        ours, theirs = (job.read_notes("loss_fall")[-1] for job in (run.job, reference))
        progress = ours["loss_fall"] / theirs["loss_fall"]
        bench.values["share_of_torchruns_progress"] = round(progress, 3)
        if not (theirs["loss_fall"] > 0 and progress >= MIN_PROGRESS):
            raise RowFailure(f"The loss fell by {ours['loss_fall']}, for {theirs['loss_fall']}.")
        return
    ours, theirs = (np.load(job.directory / "change.npy") for job in (run.job, reference))
    difference = float(np.linalg.norm(ours - theirs) / np.linalg.norm(theirs))
    bench.values["difference_from_torchrun"] = float(f"{difference:.2g}")
    if not difference <= TOLERANCE:  # A NaN fails too.
        raise RowFailure(f"The weights differ from torchrun's by {difference:.2g} of their change.")


def measure_memory(bench: Bench) -> None:
    """Compare the survivor's GPU before the first kill and after the last, each time with its peer.

    ``whole_gpu_mb`` has NCCL's buffers too, and the peer's memory if the two share the GPU.
    """
    run = DisturbedRun(bench, TRAININGS["port"], [("kill", 1)] * KILLS, KILL_STEPS)
    run.finish()
    first_kill = run.job.read_notes("fault")[0]["time"]
    notes = [note for note in run.job.read_notes("memory") if note["machine"] == 0]
    before = [note for note in notes if note["time"] < first_kill][-1]
    bench.values["memory_before"] = before["memory"]
    bench.values["memory_after"] = notes[-1]["memory"]
