"""Whole fleets under sync rules in real processes: equalities, joins, leaves, kills, bad workers."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from shoal.papers.simulation.leases import ShardedSampler
from shoal.sync import EASGD, Downpour, Independent, Leader, LocalSGD, PowerSGD
from tests.fleet.sync.rounds import rounds_fleet
from tests.fleet.sync.rounds.rounds_fleet import Job, data, make
from tests.support import sync_processes
from tests.support.links import Board
from tests.support.processes import Child, WorkerProcesses, reserve_port

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

WORKERS = 3


def leader(every: int, **settings: Any) -> Leader:
    return Leader(
        sync_every=every, global_sync_every=every, **{"pull": 0.1, "global_pull": 0.1} | settings
    )


class Launch:
    """Three processes that run several fleets in sequence."""

    def __init__(self, directory: Path, jobs: Sequence[Job]) -> None:
        self.directory, self.jobs = directory, jobs
        self.herd = WorkerProcesses(directory, {"OMP_NUM_THREADS": "1"})
        ports = [reserve_port() for _ in jobs]
        join_timeouts = [job.join_seconds for job in jobs]
        coordinator = self.herd.start(
            sync_processes.coordinate, ports, join_timeouts, name="coordinator"
        )
        addresses: Any = coordinator.message(60)
        self.boards = {
            job.name: Board.create(
                directory / f"board-{job.name}", workers=WORKERS, coordinator=address
            )
            for job, address in zip(jobs, addresses, strict=True)
        }
        self.workers: list[Child] = [
            self.herd.start(
                rounds_fleet.in_turn, str(directory / "board"), slot, jobs, WORKERS, name=f"w{slot}"
            )
            for slot in range(WORKERS)
        ]
        self.told: dict[int, list[list[int]]] = {slot: [] for slot in range(WORKERS)}

    def __enter__(self) -> Launch:
        return self

    def __exit__(self, *error: object) -> None:
        self.herd.close()

    def until(self, slot: int, steps: int) -> None:
        """Wait until a worker has started the given number of steps."""
        while len(self.told[slot]) < steps:
            self._receive_message(slot)

    def result(self, slot: int, name: str) -> dict[str, Any]:
        """Wait for a worker's result in one fleet."""
        while True:
            said = self._receive_message(slot)
            if said is not None:
                assert said[1] == name
                return said[2]

    def kill(self, slot: int, name: str) -> None:
        """SIGKILL, seen by a supervisor at once."""
        self.workers[slot].kill()
        self.boards[name].mark_dead(slot)

    def events(self, name: str) -> list[dict[str, Any]]:
        """All workers' events of a fleet, each worker's in order."""
        files = sorted(self.directory.glob(f"board-{name}.events.*.jsonl"))
        return [json.loads(line) for file in files for line in file.read_text().splitlines()]

    def rest(self, slot: int) -> None:
        """Drain a dead worker's messages."""
        for said in self.workers[slot].messages():
            self._take(slot, said)

    def _receive_message(self, slot: int) -> Any:
        return self._take(slot, self.workers[slot].message(90))

    def _take(self, slot: int, said: Any) -> Any:
        if isinstance(said, tuple) and said[0] == "step":
            self.told[slot].append(said[2])
        return said if isinstance(said, tuple) and said[0] == "done" else None


def counted(results: Sequence[dict[str, Any]]) -> Counter[int]:
    """How often each sample was trained."""
    return Counter(row for result in results for rows in result["rows"] for row in rows)


STEADY: list[Job] = [
    Job(name="pull0", sync=leader(8, pull=0.0)),
    Job(name="independent", sync=Independent()),
    Job(name="copies", sync=leader(1, pull=1.0)),
    Job(
        name="grouped",
        sync=Leader(sync_every=4, global_sync_every=8, pull=1.0, global_pull=1.0, groups=2),
    ),
    Job(name="means", sync=LocalSGD(sync_every=1)),
    Job(name="allreduce", sync=None),
    Job(name="power", sync=PowerSGD(warmup_steps=2), branch_of=(0, 2)),
    Job(name="warm", sync=LocalSGD(sync_every=2, warmup_steps=4), branch_of=(0, 2)),
    Job(name="evaluates", sync=leader(4), evaluates=True),
    Job(name="server", sync=Downpour(sync_every=4)),
    Job(name="poisoned", sync=leader(4), poisoned={1: 5}),
    Job(name="liar", sync=leader(8, pull=0.5, score="own", verify=True), lies=1, is_probed=True),
    Job(name="probed", sync=leader(4, score="probe"), is_probed=True, good=1),
    Job(name="parts", sync=leader(4), is_probed=True, settings={"shards": "fixed"}),
    Job(name="full", sync=leader(4, pull=0.5)),
    Job(name="short", sync=leader(4, pull=0.5), settings={"wire": "bf16"}),
    Job(name="slow", sync=leader(4), patience_seconds=0.5, join_seconds=0.3, holds={1: (6, 1.2)}),
    Job(
        name="uneven",
        sync=leader(4, pull=0.5, momentum_policy="interpolate"),
        momentum=0.9,
        branch_of=(0, 2),
        good=1,
    ),
]

ODD: list[Job] = [
    Job(name="quits", sync=leader(8, pull=0.5), good=1, quits={1: 2}),
    Job(name="stops", sync=leader(8, pull=0.5), good=1, stops_at=10),
    Job(name="ill", sync=Independent(), poisoned={1: 12}),
    Job(name="alone", sync=leader(8), only=1),
    Job(name="silent", sync=leader(8), falls_silent=1),
    Job(name="misses", sync=leader(8), evaluates=True, good=2, misses_sum=(1, 2)),
]


@pytest.fixture(scope="module")
def steady(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Every steady fleet's results and events; one launch for all of them."""
    directory = tmp_path_factory.mktemp("steady")
    kept: dict[str, Any] = {"run_dir": str(directory / "run")}
    checkpointed_samples: dict[str, Any] = {"run_dir": str(directory / "marked")}
    ruined: dict[str, Any] = {"run_dir": str(directory / "ruined")}
    led: dict[str, Any] = {"sync": leader(5), "momentum": 0.9, "good": 1}
    jobs = [
        *STEADY,
        *ODD,
        Job(name="kept", **led, settings=kept),
        Job(name="resumed", **led, epochs=3, settings={**kept, "resume": True}),
        Job(name="marked", **led, settings=checkpointed_samples, keeps_epoch=0),
        Job(name="from_mark", **led, settings={**checkpointed_samples, "resume": True}),
        Job(name="ruined", **led, settings=ruined, poisoned={0: 7, 1: 7, 2: 7}),
        Job(name="from_ruin", **led, settings={**ruined, "resume": True}),
        Job(
            name="misshapen",
            sync=leader(4),
            shape_of={1: 9},
            enters={1: 3},
            epochs=4,
            hold_seconds=0.01,  # no worker ends up joining
        ),
    ]
    found: dict[str, Any] = {"directory": directory}
    with Launch(directory, jobs) as launch:
        for job in jobs:
            results = [launch.result(slot, job.name) for slot in range(WORKERS)]
            found[job.name] = (results, launch.events(job.name))
    return found


def weights(results: Sequence[dict[str, Any]]) -> list[torch.Tensor]:
    """Return each worker's weights after each step."""
    return [torch.tensor(result["weights"]) for result in results]


@pytest.mark.parametrize("job", STEADY, ids=lambda job: job.name)
def test_every_sample_is_trained_once_an_epoch(steady: dict[str, Any], job: Job) -> None:
    results, events = steady[job.name]
    assert counted(results) == dict.fromkeys(range(job.samples), job.epochs)
    for result in results:
        assert result["samples_seen"] == job.samples * job.epochs
        assert result["how"] == "ended" and result["finite"]
        if job.sync is not None:
            assert (result["used"], result["discarded"]) == (job.samples * job.epochs, 0)
    if job.sync is not None:
        (account,) = [row for row in events if row["kind"] == "account"][-1:]
        assert account["drawn"] == account["used"] + account["discarded"]
        assert account["used"] == job.samples * job.epochs


def test_slow_worker_is_awaited_beyond_the_timeouts(steady: dict[str, Any]) -> None:
    results, events = steady["slow"]
    assert all(result["sizes"] == [WORKERS] * 16 for result in results)
    assert [row["step"] for row in events if row["kind"] == "round"] == [4, 8, 12, 16]


def test_without_a_pull_workers_are_independent_bit_for_bit(steady: dict[str, Any]) -> None:
    one, other = weights(steady["pull0"][0]), weights(steady["independent"][0])
    assert all(map(torch.equal, one, other))
    assert not torch.equal(one[0], one[1])


def test_full_pull_every_step_replays_the_leaders_batches(steady: dict[str, Any]) -> None:
    results, events = steady["copies"]
    rounds = [row for row in events if row["kind"] == "round"]
    leaders = [int(str(row["leader"])[1:]) for row in rounds]
    job = next(job for job in STEADY if job.name == "copies")
    model, optimizer = make(job, 0)
    x, y, _ = data(job.samples)
    assert len(leaders) == len(results[0]["rows"]) == 16
    assert len(set(leaders)) > 1, "more than one of them led"
    for step, first in enumerate(leaders):
        rows = results[first]["rows"][step]
        nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
        optimizer.step()
        optimizer.zero_grad()
        expected = nn.utils.parameters_to_vector(model.parameters())
        for seen in weights(results):
            # The pull is x + (z - x), which rounds.
            torch.testing.assert_close(seen[step], expected, rtol=1e-5, atol=1e-6)
        for seen in weights(results):
            assert torch.equal(seen[step], weights(results)[0][step])
        nn.utils.vector_to_parameters(weights(results)[first][step], model.parameters())


def test_local_leaders_lead_their_groups_and_one_of_them_leads_all(steady: dict[str, Any]) -> None:
    """Three workers in two groups, whole pulls: after 4 steps a group is equal, after 8 all are."""
    results, events = steady["grouped"]
    first, second, alone = weights(results)
    assert torch.equal(first[3], second[3]) and not torch.equal(first[3], alone[3])
    assert torch.equal(first[7], second[7]) and torch.equal(first[7], alone[7])
    leaders = [row["local_leaders"] for row in events if row["kind"] == "round"]
    assert len(leaders) == 4
    assert all(one == other in ("w0", "w1") and last == "w2" for one, other, last in leaders)


def test_averaging_every_step_is_all_reduce_to_rounding(steady: dict[str, Any]) -> None:
    means, reduced = steady["means"][0], steady["allreduce"][0]
    assert [result["rows"] for result in means] == [result["rows"] for result in reduced]
    for one, other in zip(weights(means), weights(reduced), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-6)
    assert torch.equal(weights(means)[0], weights(means)[1])


@pytest.mark.parametrize("name", ["power", "warm"])
def test_unused_branch_on_one_worker_stays_in_sync(steady: dict[str, Any], name: str) -> None:
    results, _ = steady[name]
    seen = weights(results)
    assert torch.equal(seen[0][-1], seen[1][-1]) and torch.equal(seen[0][-1], seen[2][-1])
    start = torch.tensor(results[1]["entered"])
    branch = slice(start.numel() - 3 * 8 - 3, None)
    assert not torch.equal(seen[1][-1][branch], start[branch])


def test_evaluating_leaves_the_training_state_alone(steady: dict[str, Any]) -> None:
    results, events = steady["evaluates"]
    assert all(result["hashes_kept"] for result in results)
    for epoch in range(2):
        scores = [result["scores"][epoch] for result in results]
        for which in ("leader", "mean", "near"):
            assert len({score[which] for score in scores}) == 1, "the same bits on all"
        for score in scores:
            assert score["own"] == pytest.approx(score["expected"], rel=1e-5)
        assert len({score["own"] for score in scores}) == WORKERS, "each worker's is another one"
    assert [row["name"] for row in events if row["kind"] == "evaluate"] == ["evaluate"] * 8


def test_output_models_are_evaluated_and_saved(steady: dict[str, Any]) -> None:
    from safetensors.torch import load_file

    results, _ = steady["evaluates"]
    finals = [torch.tensor(result["final"]) for result in results]
    for result in results:
        assert result["served"] == results[0]["served"]
    served = {name: torch.tensor(row) for name, row in results[0]["served"].items()}
    assert any(torch.equal(served["leader"], final) for final in finals), "a worker as it is"
    mean = torch.stack(finals).double().mean(dim=0).float()
    torch.testing.assert_close(served["mean"], mean, rtol=1e-5, atol=1e-6)
    written = load_file(steady["directory"] / "board-evaluates.saved0")
    model, _ = make(Job(name="", sync=None), 0)
    names = [name for name, _ in model.named_parameters()]
    assert torch.equal(torch.cat([written[name].flatten() for name in names]), served["leader"])
    average = load_file(steady["directory"] / "board-means.saved0")
    flat = torch.cat([average[name].flatten() for name in names])
    assert flat.tolist() == steady["means"][0][0]["served"]["mean"]


def test_center_equals_the_last_ranks_weights_after_a_final_round(steady: dict[str, Any]) -> None:
    results, _ = steady["server"]
    for result in results:
        assert result["served"]["center"] == results[2]["final"]
    assert results[0]["final"] != results[2]["final"] != results[0]["served"]["mean"]


def test_a_worker_whose_weights_are_not_finite_is_replaced(steady: dict[str, Any]) -> None:
    results, events = steady["poisoned"]
    replaced = [row for row in events if row["kind"] == "replaced"]
    assert [row["worker"] for row in replaced] == ["w1"]
    seen = weights(results)
    assert not torch.isfinite(seen[1][5]).all() and torch.isfinite(seen[1][8:]).all()
    assert torch.isfinite(seen[0]).all() and torch.isfinite(seen[2]).all()
    leaders = {row["leader"] for row in events if row["kind"] == "round" and row["step"] == 8}
    assert leaders <= {"w0", "w2"}


def test_verify_skips_a_worker_that_misreports_its_loss(steady: dict[str, Any]) -> None:
    results, events = steady["liar"]
    leaders = [row["leader"] for row in events if row["kind"] == "round"]
    assert len(leaders) == 2 and set(leaders) <= {"w0", "w2"}
    refusals = [
        row["worker"] for row in events if row["kind"] == "refused" and row["leader"] == "w1"
    ]
    assert sorted(refusals) == ["w0", "w0", "w2", "w2"]
    honest = weights(steady["independent"][0])
    moved = [slot for slot in range(3) if not torch.equal(weights(results)[slot], honest[slot])]
    assert 1 in moved, "the liar follows too"
    served = [result["served"]["leader"] for result in results]
    assert served[0] == served[1] == served[2]
    assert served[0] in (results[0]["final"], results[2]["final"]), "nor is its model delivered"


def test_a_common_probe_set_is_not_fooled_by_small_losses(steady: dict[str, Any]) -> None:
    _, events = steady["probed"]
    leaders = [row["leader"] for row in events if row["kind"] == "round"]
    assert len(leaders) == 4 and "w1" not in leaders


def test_fixed_shards_match_the_simulator(steady: dict[str, Any]) -> None:
    results, events = steady["parts"]
    virtual = ShardedSampler(samples=96, seed=0, workers=WORKERS)
    for worker, result in enumerate(results):
        drawn = [row for rows in result["rows"] for row in rows]
        assert drawn == virtual.sample(worker, 2 * 96 // WORKERS).tolist()
    assert any(row["kind"] == "round" for row in events)


def test_bf16_wire_halves_the_bytes(steady: dict[str, Any]) -> None:
    numbers = len(steady["full"][0][0]["final"])
    scores = 3 * 2 * 12
    for name, item in (("full", 4), ("short", 2)):
        rounds = [row for row in steady[name][1] if row["kind"] == "round"]
        assert [row["payload_bytes"] for row in rounds] == [2 * numbers * item + scores] * 4
    assert steady["short"][0][0]["finite"]


def test_a_resumed_fleet_begins_where_the_leader_was(steady: dict[str, Any]) -> None:
    kept, resumed = steady["kept"][0], steady["resumed"][0]
    assert [row["step"] for row in steady["kept"][1] if row["kind"] == "round"] == [5, 10, 15]
    for result in resumed:
        # No round followed the last step, and w0's auxiliary state is not reused.
        assert result["entered"] == kept[1]["final"]
        assert result["begun"] == {"statistics": kept[1]["ended"]["statistics"], "momentum": [0.0]}
    assert kept[0]["ended"]["momentum"][0] > 0
    assert counted(resumed) == dict.fromkeys(range(96), 1)
    assert {result["step"] for result in resumed} == {24}


def test_samples_missing_from_a_checkpoint_are_trained_late(
    steady: dict[str, Any],
) -> None:
    """The checkpoint is three steps newer than its leader snapshot."""
    checkpointed_samples, resumed = steady["marked"][0], steady["from_mark"][0]
    assert resumed[0]["entered"] == checkpointed_samples[1]["weights"][4]
    assert sorted(counted(resumed).values()) == [1] * 60 + [2] * 36
    for result in resumed:
        assert (result["used"], result["discarded"]) == (192, 0)
    assert not [row for row in steady["from_mark"][1] if row["kind"] == "discarded"]


def test_a_model_of_another_shape_is_refused(steady: dict[str, Any]) -> None:
    (first, refused, last), _ = steady["misshapen"]
    assert refused["how"] == "refused"
    assert "The model's" in refused["error"]
    results = [first, last]
    assert all(result["how"] == "ended" for result in results)
    assert counted(results) == dict.fromkeys(range(96), 4)


def test_a_worker_that_breaks_out_of_its_loop_is_in_the_others_next_round(
    steady: dict[str, Any],
) -> None:
    results, events = steady["quits"]
    assert counted(results) == dict.fromkeys(range(96), 2)
    assert (results[0]["used"], results[0]["discarded"]) == (192, 0)
    assert len(results[1]["rows"]) == 2 and len(results[1]["scores"]) == 1
    rounds = [row for row in events if row["kind"] in ("round", "lost_round")]
    assert [row["kind"] for row in rounds] == ["round"] * len(rounds)
    assert (rounds[0]["step"], rounds[0]["leader"]) == (8, "w1")


def test_idle_worker_after_a_caught_error_does_not_block_peers(
    steady: dict[str, Any],
) -> None:
    results, _ = steady["silent"]
    assert [result["how"] for result in results] == ["ended", "caught", "ended"]
    assert len(results[1]["rows"]) == 2
    # Its updates were lost, so the other workers trained its samples again.
    assert counted([results[0], results[2]]) == dict.fromkeys(range(96), 2)
    assert (results[0]["used"], results[0]["discarded"]) == (192, 0)


def test_leader_can_be_saved_when_all_workers_stop_early(steady: dict[str, Any]) -> None:
    from safetensors.torch import load_file

    results, _ = steady["stops"]
    assert [len(result["rows"]) for result in results] == [10] * WORKERS
    assert len({result["scores"][0]["after"] for result in results}) == 1
    written = load_file(steady["directory"] / "board-stops.saved0")
    model, _ = make(Job(name="", sync=None), 0)
    flat = torch.cat([written[name].flatten() for name, _ in model.named_parameters()])
    assert flat.tolist() == results[1]["final"]


def test_run_resumes_from_the_last_leader_after_divergence(steady: dict[str, Any]) -> None:
    ruined, resumed = steady["ruined"][0], steady["from_ruin"][0]
    assert [result["how"] for result in ruined] == ["diverged"] * WORKERS
    led = ruined[1]["weights"][4]
    for result in resumed:
        assert result["how"] == "ended" and result["finite"]
        assert result["entered"] == led
        assert result["used"] + result["discarded"] == 192


def test_mean_excludes_nonfinite_workers(steady: dict[str, Any]) -> None:
    results, _ = steady["ill"]
    assert [result["finite"] for result in results] == [True, False, True]
    for result in results:
        assert result["served"] == results[0]["served"]
    well = torch.tensor([results[0]["final"], results[2]["final"]]).mean(dim=0)
    torch.testing.assert_close(torch.tensor(results[0]["served"]["mean"]), well)


def test_worker_that_missed_the_broadcast_evaluates_the_same_model(steady: dict[str, Any]) -> None:
    results, _ = steady["misses"]
    for epoch in range(2):
        for which in ("leader", "mean", "near"):
            assert len({result["scores"][epoch][which] for result in results}) == 1
    assert all(result["used"] + result["discarded"] == 192 for result in results)


def test_evaluation_on_one_worker_only_is_an_error(steady: dict[str, Any]) -> None:
    results, _ = steady["alone"]
    assert [result["how"] for result in results] == ["refused"] * WORKERS
    assert "w1 evaluates" in results[0]["error"] and "on all of them" in results[0]["error"]


@pytest.mark.release_check
def test_worker_can_join_at_the_last_sync_point(tmp_path: Path) -> None:
    jobs = [
        Job(name=f"{rule.name}-{at}", sync=rule, enters={1: at, 2: at + 1}, hold_seconds=0.01)
        for rule in (EASGD(sync_every=4), LocalSGD(sync_every=4), PowerSGD(warmup_steps=3))
        for at in (23, 43)
    ]
    with Launch(tmp_path, jobs) as launch:
        for job in jobs:
            results = [launch.result(slot, job.name) for slot in range(WORKERS)]
            assert counted(results) == dict.fromkeys(range(job.samples), job.epochs), job.name
            assert {r["samples_seen"] for r in results} == {192}, job.name
            assert all(r["served"] == results[0]["served"] for r in results), job.name


@pytest.mark.release_check
def test_leaving_worker_waits_so_that_its_samples_count(tmp_path: Path) -> None:
    job = Job(name="parting", sync=leader(4), leaves={2: 5}, join_seconds=0.3, holds={1: (6, 1.2)})
    with Launch(tmp_path, [job]) as launch:
        results = [launch.result(slot, job.name) for slot in range(WORKERS)]
    assert [result["how"] for result in results] == ["ended", "ended", "left"]
    assert counted(results) == dict.fromkeys(range(job.samples), job.epochs)


@pytest.mark.parametrize("lost", ["discard", "again"])
@pytest.mark.release_check
def test_a_follower_that_dies_costs_nothing_but_its_samples(tmp_path: Path, lost: str) -> None:
    job = Job(
        name="kill",
        sync=leader(8),
        epochs=4,
        good=0,
        is_told=True,
        pause_seconds=0.01,
        settings={"lost": lost},
    )
    with Launch(tmp_path, [job]) as launch:
        launch.until(1, 12)
        launch.kill(1, "kill")
        launch.rest(1)
        results = [launch.result(slot, "kill") for slot in (0, 2)]
        told = Counter(row for rows in launch.told[1] for row in rows)
    everything = job.samples * job.epochs
    trained = counted(results)
    for result in results:
        assert result["used"] + result["discarded"] == everything and result["finite"]
    if lost == "again":
        assert results[0]["discarded"] == 0
        # Its last sync was after 8 steps. The others train what it drew later.
        settled = Counter(row for rows in launch.told[1][:8] for row in rows)
        assert trained + settled == dict.fromkeys(range(job.samples), job.epochs)
    else:
        assert 0 < results[0]["discarded"] <= 8 * job.local_batch
        assert max((trained + told).values()) == job.epochs
        assert trained.total() == results[0]["used"] - 8 * job.local_batch


@pytest.mark.parametrize("lends", [False, True], ids=["network", "shared"])
def test_a_leader_that_dies_in_its_transfer_costs_one_round_at_most(
    tmp_path: Path, lends: bool
) -> None:
    """It dies with 7 MB in flight. A full pull reveals which worker the others followed."""
    job = Job(
        name="kill",
        sync=leader(4, pull=1.0),
        epochs=4,
        wide=150_000,
        good=1,
        is_told=True,
        dies_in_transfer=(1, 2),
        lends=lends,
        samples=48,
    )
    with Launch(tmp_path, [job]) as launch:
        launch.until(1, 8)
        launch.workers[1].wait(60)
        launch.boards["kill"].mark_dead(1)
        results = [launch.result(slot, "kill") for slot in (0, 2)]
        events = launch.events("kill")
    rounds = {row["step"]: row["leader"] for row in events if row["kind"] == "round"}
    lost = [row["step"] for row in events if row["kind"] == "lost_round"]
    assert rounds[4] == "w1"
    # Either a follower relayed the full weights or the runner-up leads. Both survivors agree.
    before, after = ([result["first_weights"][step] for result in results] for step in (6, 7))
    assert before[0] != before[1]
    assert (after[0] == after[1]) is (8 not in lost), (rounds, lost)
    assert all(name != "w1" for step, name in rounds.items() if step > 8)
    assert sum(step > 8 for step in rounds) >= 2, "rounds go on"
    for result in results:
        assert result["finite"] and result["used"] + result["discarded"] == 48 * 4


@pytest.mark.release_check
def test_next_best_is_evaluated_if_the_leader_dies_during_the_broadcast(tmp_path: Path) -> None:
    job = Job(
        name="kill",
        sync=leader(8),
        epochs=2,
        wide=150_000,
        good=1,
        is_told=True,
        dies_in_transfer=(1, 1),
        evaluates=True,
        samples=48,
    )
    with Launch(tmp_path, [job]) as launch:
        launch.until(1, 4)
        launch.workers[1].wait(60)
        launch.boards["kill"].mark_dead(1)
        results = [launch.result(slot, "kill") for slot in (0, 2)]
    for result in results:
        assert result["how"] == "ended" and result["finite"] and len(result["scores"]) == 2
        assert result["used"] + result["discarded"] == 48 * 2
    assert results[0]["scores"][0]["leader"] == results[1]["scores"][0]["leader"]


@pytest.mark.release_check
def test_a_worker_that_dies_in_an_average(tmp_path: Path) -> None:
    job = Job(name="kill", sync=LocalSGD(sync_every=4), epochs=4, is_told=True, dies_in_sum=(1, 4))
    with Launch(tmp_path, [job]) as launch:
        launch.until(1, 4)
        launch.workers[1].wait(60)
        launch.boards["kill"].mark_dead(1)
        results = [launch.result(slot, "kill") for slot in (0, 2)]
    ends = [torch.tensor(result["weights"]) for result in results]
    sizes = results[0]["sizes"]
    assert sizes[0] == 3 and sizes[-1] == 2
    assert all(result["finite"] for result in results)
    assert results[0]["served"] == results[1]["served"]
    assert torch.isfinite(torch.cat(ends)).all()
    for result in results:
        assert result["used"] + result["discarded"] == job.samples * job.epochs


@pytest.mark.parametrize("period", [7, 8])
@pytest.mark.release_check
def test_a_lost_workers_steps_between_a_round_and_the_epoch_end(tmp_path, period):
    """An epoch has 8 steps, and w1 is killed in the next one before any round."""
    job = Job(name="kill", sync=LocalSGD(sync_every=period), is_told=True, holds={1: (9, 60.0)})
    with Launch(tmp_path, [job]) as launch:
        launch.until(1, 9)
        launch.kill(1, "kill")
        results = [launch.result(slot, "kill") for slot in (0, 2)]
    assert {(r["used"], r["discarded"]) for r in results} == {(192, 0)}


@pytest.mark.release_check
def test_a_second_training_loop_discards_nothing(tmp_path):
    job = Job(name="twice", sync=LocalSGD(sync_every=7), epochs=1, more_epochs=1)
    with Launch(tmp_path, [job]) as launch:
        results = [launch.result(slot, job.name) for slot in range(WORKERS)]
    assert {(r["used"], r["discarded"]) for r in results} == {(192, 0)}


@pytest.mark.parametrize("rule", [leader(4), LocalSGD(sync_every=4)], ids=lambda rule: rule.name)
@pytest.mark.release_check
def test_a_checkpoint_counts_the_round_of_a_failed_sync_point(tmp_path, rule):
    settings = {"run_dir": str(tmp_path / "run"), "resume": True}
    jobs = [
        Job(name="stopped", sync=rule, settings=settings, stops_after_round=12),
        Job(name="resumed", sync=rule, settings=settings),
    ]
    with Launch(tmp_path, jobs) as launch:
        results = [launch.result(slot, job.name) for job in jobs for slot in range(WORKERS)]
    assert [result["how"] for result in results] == ["stopped"] * WORKERS + ["ended"] * WORKERS
    assert counted(results) == dict.fromkeys(range(96), 2)


@pytest.mark.release_check
def test_workers_that_leave_at_consecutive_sync_points_lose_no_steps(tmp_path):
    job = Job(name="leaves", sync=LocalSGD(sync_every=4), leaves={1: 1, 2: 5}, holds={0: (6, 1.0)})
    with Launch(tmp_path, [job]) as launch:
        results = [launch.result(slot, job.name) for slot in range(WORKERS)]
    assert [result["how"] for result in results] == ["ended", "left", "left"]
    assert counted(results) == dict.fromkeys(range(job.samples), job.epochs)
