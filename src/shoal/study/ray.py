"""``shoal study run --ray``: runners on Ray's nodes claim searches in a shared study directory."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from shoal._support.masking import SECRETS_VARIABLE
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.ray.cluster import connect, parse_resources
from shoal.launcher.ray.pool import POLL_SECONDS, ActorPool, RayProcess
from shoal.launcher.rundir import check_writable
from shoal.study.directory import StudyDirectory
from shoal.study.execution import runner_pool
from shoal.study.execution.device import resolve_device
from shoal.study.run import Look, Running, begin, interruptible
from shoal.study.scripts.originals import SHARED_ORIGINALS_VARIABLE, keeping_originals
from shoal.study.spec import StudySpec

logger = logging.getLogger(__name__)


def run_study_on_ray(
    spec: StudySpec,
    out: Path,
    address: str,
    resources: Sequence[str],
    *,
    processes: int,
    device: str | None,
    confirm_seeds: int,
    look: Look,
) -> StudyDirectory:
    """Like ``run_study``, with up to ``processes`` runners on the cluster at ``address``."""
    if processes < 1:
        raise UsageError(f"A study needs at least 1 runner process, got {processes}.")
    request, directory = parse_resources(resources), StudyDirectory(out)
    check_writable(out, "--out")
    with connect(address, out) as cluster:
        device = resolve_device(device, directory, has_gpu=lambda: cluster.has_gpu)
        request.setdefault("GPU", int(device == "cuda"))
        base = cluster.locate(spec.base or Path())
        source = str(spec.workload).rsplit(":", 1)[0]
        files = [base / source] if source.endswith(".py") else []
        arguments = [str(cluster.directory), f"--base={base}"]
        arguments += ["--device", "cuda:0" if device == "cuda" else device]
        files += [base / name for name in (spec.script.files if spec.script else ())]
        environment = dict(runner_pool.RUNNER_ENVIRONMENT)
        with (
            contextlib.ExitStack() as after_runners,
            contextlib.closing(ActorPool(cluster, request, files)) as pool,
        ):
            pool.gather(processes, LaunchConfig.gather_seconds)
            if pool.capacity == 0:
                logger.warning("Waiting for free resources on the Ray cluster.")
            spec = begin(directory, spec, confirm_seeds=confirm_seeds, device=device)
            if secrets := os.environ.get(SECRETS_VARIABLE):
                environment[SECRETS_VARIABLE] = secrets
            if spec.script and not cluster.ships_code:  # The trials run in the user's directory.
                originals = after_runners.enter_context(keeping_originals(cluster.directory))
                environment[SHARED_ORIGINALS_VARIABLE] = str(originals)

            def show() -> None:
                look(Running(directory=directory, spec=spec, processes=max(1, pool.capacity)))

            _run_runners(pool, out, arguments, environment, processes, show)
    return directory


def _run_runners(
    pool: ActorPool,
    out: Path,
    arguments: Sequence[str],
    environment: Mapping[str, str],
    count: int,
    show: Callable[[], None],
) -> None:
    """Keep a runner in every actor until one finds the study finished."""
    runners: dict[runner_pool.RunnerLaunch, RayProcess] = {}
    policy = runner_pool.RunnerExitPolicy(out)
    with interruptible() as interrupted:
        try:
            while count or runners:
                if interrupted():
                    raise runner_pool.RunnersStopped(
                        "The study was interrupted. Run the same command to resume."
                    )
                pool.update(count, logger.warning)
                for launch, process in list(runners.items()):
                    if process.code is not None:
                        del runners[launch]
                        if not policy.should_replace(launch, process.code):
                            count = 0
                while len(runners) < min(count, pool.capacity):
                    launch = runner_pool.RunnerLaunch.create(out)
                    command = [runner_pool.RUNNER_MODULE, *arguments, "--runner", launch.name]
                    runners[launch] = pool.start("-m", command, environment, launch.log)
                show()
                time.sleep(POLL_SECONDS)
        finally:
            for process in runners.values():
                process.send(signal.SIGTERM)
            deadline = time.monotonic() + runner_pool.STOP_TIMEOUT_SECONDS
            while pool.capacity and time.monotonic() < deadline:
                pool.update(0, logger.warning)
                time.sleep(POLL_SECONDS)
