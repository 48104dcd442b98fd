"""Random and scripted failures of real fleets; exactly-once is read from the trained weights."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import shoal
from shoal._support.journal import read
from shoal.distributed.single import SingleWorld
from shoal.fleet.step.batch_policy import batch_policy
from tests.distributed.coordinator import CoordinatorProcess
from tests.fleet import exact_fleet, real_fleet
from tests.nightly import draw_seeds, keep_in_ci
from tests.support.links import Board
from tests.support.processes import Child, ChildFailed, WorkerProcesses

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

SLOTS = 12


class Run:
    """A coordinator, a board, and workers that are started, killed and asked to leave."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.herd = WorkerProcesses(directory, {"OMP_NUM_THREADS": "1"})
        self.coordinator = CoordinatorProcess(self.herd)
        self.board = Board.create(
            directory / "board", workers=SLOTS, coordinator=self.coordinator.address, ready=False
        )
        self.settings = settings
        self.workers: list[Child] = []
        self.gone: set[int] = set()

    def start(self, **own: Any) -> int:
        """Start one worker and wait until it stands at the barrier; returns its slot."""
        slot = len(self.workers)
        child = self.herd.start(
            real_fleet.train,
            str(self.board.path),
            slot,
            name=f"w{slot}",
            **{**self.settings, **own},
        )
        self.workers.append(child)
        assert child.message(60) == "ready"
        return slot

    def go(self) -> None:
        """Open the start barrier."""
        self.board.ready = True

    def kill(self, slot: int) -> None:
        """SIGKILL, seen by the supervisor at once."""
        self.workers[slot].kill()
        self.board.mark_dead(slot)
        self.gone.add(slot)

    def leave(self, slot: int) -> None:
        """Ask a worker to leave in order."""
        self.board.ask_to_leave(slot)
        self.gone.add(slot)

    def until(self, slot: int, step: int) -> None:
        """Wait until worker ``slot`` has committed ``step`` steps."""
        while True:
            said = self.workers[slot].message(60)
            if isinstance(said, tuple) and said[0] >= step:
                return

    def entered(self, slot: int) -> None:
        """Wait until worker ``slot`` has been let in."""
        self.until(slot, 0)

    def finish(self, seconds: float = 100.0) -> list[dict[str, Any]]:
        """Let the run finish, and assert that the remaining workers have equal states."""
        Path(f"{self.board.path}.hurry").touch()
        results = []
        for slot, worker in enumerate(self.workers):
            if slot not in self.gone:
                result = worker.result(seconds)
                assert isinstance(result, dict)
                results.append(result)
        for result in results[1:]:
            assert result["plain"] == results[0]["plain"]
        assert len({r["hash"] for r in results}) == 1, "workers ended with different states"
        return results

    def check_exactly_once(self, results: list[dict[str, Any]]) -> None:
        """Assert that every sample was trained once per epoch."""
        for result in results:
            assert set(result["weight"]) == {float(self.settings["epochs"])}
        self.check_counters(results)

    def check_rates(self, results: list[dict[str, Any]]) -> None:
        """Replay the scaling rule over the surviving lineage, and compare learning rates and weights."""
        n, rule = self.settings["samples"], self.settings["scaling"]
        policy = batch_policy(self.settings.get("policy", "proportional"))
        files = real_fleet.steps_file(str(self.board.path), "*")
        rows = {row["row"]: row for file in files.parent.glob(files.name) for row in read(file)}
        line: list[dict[str, Any]] = []
        name = results[0]["plain"]["progress"]["row"]
        while name:
            line.insert(0, rows[name])
            name = line[0]["before"]
        state, start = None, 0
        expected = torch.zeros(n, dtype=torch.float64)
        for number, step in enumerate(line):
            at = shoal.scaling.At(
                step=number,
                samples=start,
                global_batch=policy.global_batch(self.settings["local_batch"], step["workers"]),
                momentum=0.0,
                epoch_samples=n,
            )
            state = rule.advance(rule.init(at) if state is None else state, at)
            assert step["lr"] == rule.multiplier(state, at)
            state = rule.commit(state, at, None)
            order = shoal.data.Order(n=n, seed=0, epoch=start // n)
            expected[order.take(start % n, start % n + step["samples"] - start)] += step["lr"]
            start = step["samples"]
        for result in results:
            assert result["weight"] == pytest.approx(expected.tolist(), rel=1e-9)

    def check_counters(self, results: list[dict[str, Any]]) -> None:
        """All samples were counted, and each score is that of the whole set."""
        epochs, samples = self.settings["epochs"], self.settings["samples"]
        for result in results:
            assert result["samples_seen"] == epochs * samples
            assert len(set(result["tag"])) == 1
            for score in result["scores"]:
                assert score == pytest.approx((samples - 1) / 2)


@pytest.fixture
def start_run(tmp_path: Path) -> Iterator[Any]:
    runs: list[Run] = []

    def make(**settings: Any) -> Run:
        runs.append(Run(tmp_path, **settings))
        return runs[-1]

    yield make
    for run in runs:
        run.herd.close()


def random_script(start_run: Any, seed: int) -> None:
    """One random fleet: joins, leaves and kills at random moments; at least one worker stays."""
    rng = random.Random(seed)
    samples, epochs, local_batch = rng.randint(150, 400), rng.randint(2, 3), rng.randint(1, 5)
    run = start_run(
        samples=samples,
        epochs=epochs,
        local_batch=local_batch,
        # The first half takes a few seconds. The second waits for the script.
        slow_seconds=max(0.004, 5.0 * 3 * local_batch / (samples * epochs)),
        micro_batch=rng.choice([None, 1]),
        policy=rng.choice(
            ["proportional", "proportional", f"constant:{rng.randint(3, 12)}", "capped:9"]
        ),
        evaluate=rng.random() < 0.7,
        scaling=rng.choice(
            [
                shoal.scaling.Linear(reference_batch=2 * local_batch),
                shoal.scaling.Dynamic(
                    reference_batch=2 * local_batch, ramp_steps=rng.randint(1, 20)
                ),
            ]
        ),
    )
    for _ in range(rng.randint(1, 3)):
        run.start()
    stays = rng.randrange(len(run.workers))
    run.go()
    run.entered(stays)
    joined: list[int] = []
    for _ in range(rng.randint(2, 5)):
        time.sleep(rng.uniform(0.0, 0.4))
        alive = [s for s in range(len(run.workers)) if s not in run.gone and s != stays]
        action = rng.choice(["join", "kill", "kill", "leave"])
        if action == "join" or not alive:
            joined.append(run.start())
        elif action == "kill":
            run.kill(rng.choice(alive))
        else:
            run.leave(rng.choice(alive))
    try:
        for slot in joined:
            if slot not in run.gone:
                run.entered(slot)
        results = run.finish()
    except ChildFailed as error:
        pytest.fail(f"seed {seed}: {error}")
    run.check_counters(results)
    run.check_rates(results)


@pytest.mark.parametrize("seed", [*keep_in_ci(range(20), 6), *draw_seeds(20)])
@pytest.mark.ci_cases("3", "5")
def test_random_scripts_train_every_sample_once(start_run: Any, seed: int) -> None:
    random_script(start_run, seed)


@pytest.mark.release_check
def test_growth_takes_over_the_first_workers_state(start_run: Any) -> None:
    run = start_run(samples=600, epochs=2, local_batch=3, slow_seconds=0.03)
    first = run.start()
    run.go()
    run.until(first, 20)
    for slot in [run.start(), run.start()]:
        run.entered(slot)
    results = run.finish()
    run.check_exactly_once(results)
    assert [r["tag"] for r in results] == [[0.0] * 3] * 3
    assert max(workers for _, _, workers, _ in results[0]["trace"]) == 3


@pytest.mark.release_check
def test_a_planned_leave_costs_no_step(start_run: Any) -> None:
    run = start_run(samples=600, epochs=2, local_batch=2, pause_seconds=0.002)
    run.start()
    run.start(leave_at=40)
    run.start()
    run.gone.add(1)
    run.go()
    results = run.finish()
    run.check_exactly_once(results)
    assert run.workers[1].wait(20) == 0
    steps = [step for step, *_ in results[0]["trace"]]
    assert steps == list(range(1, steps[-1] + 1)), "the survivors committed every step at once"


@pytest.mark.release_check
def test_a_failure_seen_by_one_member_only(start_run: Any) -> None:
    run = start_run(samples=400, epochs=2, local_batch=2, pause_seconds=0.002)
    run.start()
    run.start(fail_at=30)
    run.start()
    run.go()
    results = run.finish()
    run.check_exactly_once(results)
    # The worker either adopted the step from its peers, or disconnected early enough that all
    # repeated it.
    steps = [step for step, *_ in results[1]["trace"]]
    assert len(steps) in (results[0]["step"] - 1, results[0]["step"])


@pytest.mark.release_check
def test_a_death_during_evaluation_repeats_only_the_lost_chunk(start_run: Any) -> None:
    run = start_run(samples=140, epochs=2, local_batch=2, pause_seconds=0.002)
    run.start()
    run.start(die_in_evaluation=1)
    run.start()
    run.gone.add(1)
    run.go()
    results = run.finish()
    run.check_exactly_once(results)
    assert all(len(r["scores"]) == 2 for r in results)


@pytest.mark.release_check
def test_a_hung_worker_is_survived_once_it_is_killed(start_run: Any) -> None:
    run = start_run(samples=300, epochs=2, local_batch=2, pause_seconds=0.002)
    run.start()
    run.start(hang_at=20)
    run.start()
    run.go()
    while run.workers[1].message(60) != "hung":
        pass
    time.sleep(0.3)  # the others wait in the exchange; a watchdog would act now
    run.kill(1)
    run.check_exactly_once(run.finish())


@pytest.mark.release_check
def test_the_coordinator_is_killed_and_comes_back(start_run: Any) -> None:
    run = start_run(samples=600, epochs=2, local_batch=2, slow_seconds=0.03)
    for _ in range(3):
        run.start()
    run.go()
    run.until(0, 20)
    run.coordinator.kill()
    time.sleep(0.2)
    run.kill(2)  # the others need a quorum while there is no coordinator
    time.sleep(0.5)
    run.coordinator.start()
    run.entered(run.start())
    run.check_exactly_once(run.finish())


@pytest.mark.release_check
def test_more_workers_than_samples_of_a_step(start_run: Any) -> None:
    run = start_run(samples=31, epochs=3, local_batch=2, policy="constant:2", pause_seconds=0.001)
    for _ in range(3):
        run.start()
    run.go()
    run.check_exactly_once(run.finish())


@pytest.mark.release_check
def test_the_learning_rate_is_a_function_of_state(start_run: Any) -> None:
    rule = shoal.scaling.Dynamic(reference_batch=2, ramp_steps=6)
    run = start_run(samples=500, epochs=2, local_batch=2, slow_seconds=0.03, scaling=rule)
    run.start()
    run.start()
    run.go()
    run.until(0, 20)
    run.entered(run.start())
    run.until(0, 45)
    run.kill(1)
    run.check_rates(run.finish())


@pytest.mark.release_check
def test_exact_sums_give_the_same_bits_for_any_number_of_processes(tmp_path: Path) -> None:
    """1, 2, 3 and 4 processes, and a fleet with two joins and a leave: equal weights, bit for bit."""
    board, boards = str(tmp_path / "board"), {}
    with WorkerProcesses(tmp_path, {"OMP_NUM_THREADS": "1"}) as herd:
        coordinator = CoordinatorProcess(herd)
        # Start with the largest fleet, so that consecutive fleets do not mix.
        for name in ("4", "3", "2", "1", ""):
            boards[name] = Board.create(board + name, workers=4, coordinator=coordinator.address)
        workers = [
            herd.start(exact_fleet.in_turn, board, slot, (4, 3, 2, 1), name=f"w{slot}")
            for slot in range(4)
        ]
        fixed = [(size, w.message(120)) for size in (4, 3, 2, 1) for w in workers[:size]]

        def wait_for(size: int, min_step: int = 0) -> int:
            while True:
                step, current = workers[0].message(60)
                if step >= min_step and current == size:
                    return step

        # This fleet trains until it is told to leave, so a change may take any number of steps.
        for slot in (0, 1):
            workers[slot].send("enter")
        wait_for(2, min_step=3)
        workers[2].send("enter")
        wait_for(3, min_step=19)
        boards[""].ask_to_leave(1)
        wait_for(2)
        workers[3].send("enter")
        scripted_steps = wait_for(3, min_step=wait_for(3) + 13)
        for slot in (0, 2, 3):
            boards[""].ask_to_leave(slot)
        changing = [worker.result(60) for worker in workers]

    alone = exact_fleet.learn(SingleWorld())
    assert alone[max(alone)][1] == exact_fleet.EPOCHS * exact_fleet.SAMPLES
    assert len({digest for *_, digest in alone.values()}) == len(alone)
    for size, history in fixed:
        assert max(history) == max(alone)
        assert history == {step: (size, *alone[step][1:]) for step in history}

    world, last_step = SingleWorld(), max(max(history) for history in changing)

    def leave_at_last_step(fleet: shoal.Fleet) -> None:
        if fleet.step_count >= last_step:
            world.request_leave()

    alone = exact_fleet.learn(world, exact_fleet.ENDLESS, leave_at_last_step)
    for history in changing:
        assert [step for step, row in history.items() if row[1:] != alone[step][1:]] == []
    sizes = (row[0] for step, row in changing[0].items() if step <= scripted_steps)
    assert [size for size, _ in itertools.groupby(sizes)][-4:] == [2, 3, 2, 3]
