"""A count of the batches equals that of an uninterrupted run, or there is a warning."""

import gc
import json
from itertools import chain, count

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader
from tqdm import tqdm

import shoal
from shoal.sync import LocalSGD
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

LOADER = DataLoader(torch.randn(8, 4, generator=torch.Generator().manual_seed(0)), 2)
STYLES = ["loss.backward", "fleet.backward"]


def log_every(batches):
    yield from batches


def in_each_epoch(number):
    def loop(fleet):
        for _ in fleet.epochs(3):
            yield from number(fleet, fleet.batches(LOADER))

    return loop


def all_batches(fleet):
    for _ in fleet.epochs(3):
        yield from fleet.batches(LOADER)


def chain_epochs(fleet):
    return chain.from_iterable(fleet.batches(LOADER) for _ in fleet.epochs(3))


IN_EPOCH = [0, 1, 2, 3] * 3
IN_RUN = list(range(12))
# Each has the loop, its uninterrupted numbers, and whether shoal can be sure of them.
LOOPS = {
    "direct": (in_each_epoch(lambda _, b: enumerate(b)), IN_EPOCH, True),
    "from 1": (in_each_epoch(lambda _, b: enumerate(b, 1)), [1, 2, 3, 4] * 3, True),
    "tqdm": (in_each_epoch(lambda _, b: enumerate(tqdm(b, disable=True))), IN_EPOCH, True),
    "steps": (lambda fleet: enumerate(fleet.steps(LOADER, max_steps=12)), IN_RUN, True),
    "logger": (in_each_epoch(lambda _, b: enumerate(log_every(b))), IN_EPOCH, False),
    "generator of epochs": (lambda fleet: enumerate(all_batches(fleet)), IN_RUN, False),
}
UNKNOWN = {
    "carried start": in_each_epoch(lambda fleet, b: enumerate(b, fleet.step_count)),
    "zipped count": in_each_epoch(lambda _, b: zip(count(), b)),
    "zipped range": in_each_epoch(lambda _, b: zip(range(99), b, strict=False)),
    "chain": lambda fleet: enumerate(chain_epochs(fleet)),
}


def train(loop, style, *, stop_at=None, after_step=lambda fleet: None, **options):
    """Return the last number that each step had."""
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    numbers = {}
    with shoal.init(model, optimizer, **options) as fleet:
        for number, x in loop(fleet):
            numbers[fleet.step_count] = number
            if style == "loss.backward":
                model(x).mean().backward()
                optimizer.step()
            else:
                fleet.backward(model(x).mean())
                fleet.step()
            after_step(fleet)
            if fleet.step_count == stop_at:
                fleet.stop()
    return list(numbers.values())


def is_warned(caplog):
    return any("enumerate" in line and "batches.index" in line for line in caplog.messages)


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("stop_at", [4, 6])
@pytest.mark.parametrize("name", LOOPS)
@pytest.mark.fast_cases(2)
@pytest.mark.ci_covers(2)
def test_a_resume_continues_the_count(tmp_path, caplog, name, stop_at, style):
    loop, expected, is_certain = LOOPS[name]
    first = train(loop, style, stop_at=stop_at, run_dir=tmp_path)
    assert not is_warned(caplog)
    assert first + train(loop, style, run_dir=tmp_path, resume=True) == expected
    # In a plain loop, the backward passes show that the logger passes on each batch.
    assert is_warned(caplog) != (is_certain or (name, style) == ("logger", "loss.backward"))


def test_a_wrapper_that_skips_batches_is_reported(tmp_path, caplog):
    def skip_second(batches):
        return (batch for batch in batches if batches.index != 1)

    loop = in_each_epoch(lambda _, batches: enumerate(skip_second(batches)))
    train(loop, "loss.backward", stop_at=3, run_dir=tmp_path)
    train(loop, "loss.backward", run_dir=tmp_path, resume=True)
    assert is_warned(caplog)


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("name", UNKNOWN)
@pytest.mark.fast_cases(2)
def test_a_count_that_no_rule_gives_is_reported(tmp_path, caplog, name, style):
    train(UNKNOWN[name], style, stop_at=6, run_dir=tmp_path)
    train(UNKNOWN[name], style, run_dir=tmp_path, resume=True)
    assert is_warned(caplog)


def test_a_count_under_a_sync_rule_is_reported(tmp_path, caplog):
    options = {"sync": LocalSGD(sync_every=2), "run_dir": tmp_path}
    train(LOOPS["steps"][0], "fleet.backward", stop_at=6, **options)
    assert not is_warned(caplog)
    train(LOOPS["steps"][0], "fleet.backward", resume=True, **options)
    assert is_warned(caplog)


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("freezes", [False, True])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases("False-fleet.backward")
def test_a_retried_batch_keeps_its_number(caplog, style, freezes):
    def worker(world):
        return train(
            lambda fleet: enumerate(fleet.steps(LOADER, max_steps=6), 10),
            style,
            after_step=lambda fleet: freezes and gc.freeze(),
            world=world,
        )

    results = run_workers(2, worker, ThreadScript(kills={0: 3}))
    assert results[1] == [10, 11, 12, 13, 14, 15]
    assert not is_warned(caplog)


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("failing", [[0, 1], [0]], ids=["retried", "committed by the peer"])
@pytest.mark.fast_cases(1)
def test_a_step_that_fails_is_logged_once(tmp_path, style, failing):
    def loop(fleet):
        for x in fleet.steps(LOADER, max_steps=4):
            fleet.log({"before": 1})
            yield 0, x

    def worker(world):
        options = {"world": world, "run_dir": tmp_path}
        train(loop, style, after_step=lambda fleet: fleet.log({"after": 1}), **options)

    run_workers(2, worker, ThreadScript(failures={2: failing}))
    (path,) = (tmp_path / "logged").iterdir()
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    assert [row["step"] for row in rows if "before" in row["values"]] == [0, 1, 2, 3]
    assert [row["step"] for row in rows if "after" in row["values"]] == [1, 2, 3, 4]
