"""Which world size and first step the workers get when all of them start afresh."""

import base64

import pytest

from shoal.distributed.control.overrides import RunOverrides
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.run_start import RunStart

FIRST_STEP = {"workers": 3, "global_batch": 12, "is_assumed": False}


def describe(policy="proportional", samples=None):
    return {
        "batch_policy": {"name": policy, "samples": samples},
        "global_batch": samples or 12,
        "first_step": FIRST_STEP,
        "seed": 7,
    }


def launch_first(described, size=3, results=()):
    """Return the events of a launch that has trained."""
    start = RunStart(WorkerRegistry(start=size)).note_description(described, size, results)
    return [{"kind": "describe", "config": described}, {"kind": "start_size", **start}]


def resume(events, *, has_checkpoint=True, replica_size=1, **overrides):
    registry = WorkerRegistry(start=1, replica_size=replica_size)
    start = RunStart(registry, RunOverrides(**overrides), events, lambda: has_checkpoint)
    return start, registry


@pytest.mark.parametrize(
    ("described", "options", "size"),
    [
        (describe("split", 12), {}, 3),
        (describe("constant", 12), {}, 4),
        (describe(), {}, 4),
        (describe("capped", 12), {}, 4),
        (describe(), {"has_checkpoint": False}, 3),
        (describe(), {"global_batch": 12}, 4),
        (describe(), {"batch_policy": "split:12"}, 3),
        (describe("split", 12), {"global_batch": 12}, 3),
        (describe("split", 12), {"global_batch": 24}, 4),
        (describe("split", 12), {"batch_policy": "proportional"}, 4),
        (describe("split", 12), {"global_batch": 12, "batch_growth": (0.5,)}, 4),
        (describe("split", 12), {"replica_size": 2}, 4),
        (describe("constant", 12), {"world_size": 3}, 3),
    ],
)
def test_the_size_of_a_resume_on_four_workers(described, options, size):
    start, _ = resume(launch_first(described), **options)
    assert start.choose_size("w3", wanted=4, previous=0) == size


@pytest.mark.parametrize("adapt", [None, "lightning"])
@pytest.mark.parametrize("wanted", [1, 9])
def test_a_new_run_sees_its_world_size_on_any_number_of_workers(adapt, wanted):
    start, _ = resume([], adapt=adapt, world_size=8)
    assert start.first_size == start.choose_size("w0", wanted, previous=0) == 8


def test_another_held_batch_keeps_the_size_that_it_began_with():
    events = launch_first(describe("split", 12))
    start, _ = resume(events, batch_policy="split:24")
    events.append({"kind": "start_size", **start.note_description(describe("split", 24), 6, ())})
    assert start.note_description(describe("split", 24), 6, ()) is None
    assert resume(events, batch_policy="split:24")[0].choose_size("w9", 2, 0) == 6


def test_several_workers_do_not_all_resume_as_rank_zero():
    start, _ = resume(launch_first(describe("split", 12), size=1))
    assert start.choose_size("w1", wanted=4, previous=0) == 4
    assert start.note_description(describe("split", 12), 4, ())["workers"] == 4


def test_a_run_of_a_release_resumes_at_any_size_as_it_did():
    released = {"batch_policy": {"name": "constant", "samples": 12}, "global_batch": 12, "seed": 7}
    start, registry = resume([{"kind": "describe", "config": released}], has_checkpoint=False)
    assert start.choose_size("w3", 2, 0) == 2 and registry.state.first_step is None
    assert start.note_description(describe("constant", 12), 2, ()) is None


def test_an_adapted_run_keeps_its_first_size_under_any_policy():
    start, registry = resume([], adapt="lightning")
    assert [start.fix_first_size("w0", 3), start.fix_first_size("w3", 1)] == [3, 3]
    events = [row for _, row in registry.events.drain()]
    assert events == [{"kind": "start_size", "workers": 3}]
    events.append({"kind": "start_size", "workers": 1})  # A release's takeover could add one.
    assert resume(events, adapt="lightning")[0].fix_first_size("w4", 2) == 3


def test_a_released_trainers_first_size_is_that_of_its_first_step():
    events = [{"kind": "describe", "config": {"workers": workers}} for workers in (4, 1)]
    assert resume(events, adapt="lightning")[0].fix_first_size("w5", 2) == 4


def test_the_first_step_is_that_of_the_current_fleet():
    events = launch_first(describe())
    _, registry = resume(events)
    assert registry.routes.state_for("w3")["first_step"] == FIRST_STEP | {"seed": 7}
    registry.start_next_fleet()
    assert registry.routes.state_for("w3")["first_step"] is None
    assert resume([*events, {"kind": "next_fleet"}])[1].state.first_step is None


def encode(call, *values):
    texts = (value and base64.b64encode(f"{call}\0{value}".encode()).decode() for value in values)
    return [text and f"note\n{text}" for text in texts]


def test_absent_ranks_contribute_again_if_the_present_ones_do():
    total = "all_reduce(float32[1], SUM)"
    results = [encode(total, "a", "b", "c"), encode(total, "a", "d", "e")]
    results += [encode("all_gather_object()", "a", "b", "c"), encode(total, *["a" * 2**18] * 3)]
    events = launch_first(describe("split", 12), results=results)
    assert events[-1]["results"] == results[:2], "neither pickles nor large tensors are stored"
    start, _ = resume(events)
    start.choose_size("w3", 1, 0)
    changed, alone = encode(total, "x", None, None), encode(total, "a", None, None)
    assert start.complete(changed) == changed
    assert [start.complete(alone) for _ in range(3)] == [*results[:2], alone]


@pytest.mark.parametrize(
    ("stored", "chosen", "in_next_fleet"),
    [
        ({"chosen_sync": {"pull": 0.5}}, {"pull": 0.5}, None),
        ({"chosen_sync": None}, None, None),
        ({}, {}, None),
    ],
    ids=["chosen", "before the first update", "from 0.7"],
)
def test_workers_get_what_the_run_has_chosen_for_sync(stored, chosen, in_next_fleet):
    events = launch_first(describe() | stored)
    assert resume(events)[1].state.chosen_sync == chosen
    assert resume([*events, {"kind": "next_fleet"}])[1].state.chosen_sync == in_next_fleet
