"""The drop-in Accelerator gives the results of Accelerate's own."""

import copy
import itertools
import json
from collections import Counter, deque
from pathlib import Path

import accelerate
import pytest
import torch
from accelerate.state import AcceleratorState
from accelerate.tracking import GeneralTracker
from accelerate.utils import ProjectConfiguration, gather_object
from accelerate.utils import reduce as average
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import shoal
from shoal.errors import ExchangeFailed
from shoal.fleet.evaluation import evaluator
from shoal.integrations.accelerate import Accelerator
from tests.integrations import support
from tests.integrations.support import SCRIPTS, assert_close, survivors
from tests.printed import count_printed, list_warnings
from tests.support.threads import ThreadScript

pytestmark = pytest.mark.slow
DATA = TensorDataset(*torch.randn(2, 34, 3, generator=torch.Generator().manual_seed(0)))


@pytest.fixture(autouse=True)
def isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    AcceleratorState._reset_state(reset_partial_state=True)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


class Rows(GeneralTracker):
    name = "rows"
    requires_logging_directory = False
    tracker = None

    def __init__(self, rows):
        self.rows = rows

    def store_init_configuration(self, values):
        self.rows.append(values)

    def log(self, values, step=None):
        self.rows.append(step)


def prepare(fleet, *, accumulation=1, batch_size=4, data=DATA, scaler=None, **options):
    options |= {"cpu": True, "gradient_accumulation_steps": accumulation}
    accelerator = (
        accelerate.Accelerator(**options) if fleet is None else Accelerator(shoal=fleet, **options)
    )
    accelerator.scaler = scaler  # Accelerate makes one only for a GPU.
    model = nn.Linear(3, 3, bias=False)
    nn.init.eye_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    loader = DataLoader(data, batch_size)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, 3 * len(loader))
    return accelerator, *accelerator.prepare(
        model, optimizer, loader, DataLoader(DATA, 4), scheduler
    )


def train(
    fleet=None, *, hook=lambda *_: None, stop_step=None, resume=None, by_hand=False, **options
):
    accelerator, model, optimizer, loader, validation, scheduler = prepare(fleet, **options)
    hook("start", accelerator, 0)
    start, skipped, steps, outputs, seen = 0, 0, 0, None, 0
    if resume:
        path, start, skipped = resume
        accelerator.load_state(path)
    for epoch in range(start, 3) if fleet is None else accelerator.epochs(3, start=start):
        is_cut = epoch == start and not by_hand
        batches = accelerator.skip_first_batches(loader, skipped) if is_cut else loader
        for index, (x, y) in enumerate(batches):
            if by_hand and epoch == start and index < skipped:
                continue
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.mse_loss(model(x), y))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            steps += accelerator.sync_gradients
            if accelerator.sync_gradients:
                hook("step", accelerator, steps)
            if steps == stop_step:
                break
        outputs = []
        for x, y in validation:
            hook("validation", accelerator, epoch)
            seen += len(x)
            outputs.append(torch.cat(accelerator.gather_for_metrics((model(x).detach(), y)), 1))
        hook("epoch", accelerator, epoch)
    accelerator.end_training()
    rows = torch.cat(outputs)
    return [model.weight, scheduler.get_last_lr(), rows[rows[:, -1].argsort()]], seen


@pytest.mark.parametrize("options", [{}, {"accumulation": 2}, {"stop_step": 22}], ids=str)
def test_alone(options):
    assert_close(train({}, **options), train(**options))


@pytest.mark.parametrize("script", ["idle", "one-sided failures"])
@pytest.mark.release_check
def test_all_workers_match(script):
    def worker(world):
        return train({"world": world, "batch_policy": "constant:8"}, accumulation=2)[0]

    expected, _ = train(accumulation=2)
    for result in survivors(3, worker, SCRIPTS[script]):
        assert_close(result, expected)


def test_two_workers_divide_the_schedule_and_the_evaluation(monkeypatch):
    data = TensorDataset(*DATA[:32])
    expected, total = train(batch_size=8, data=data)
    support.plan_for(2, monkeypatch)
    for result, seen in survivors(2, lambda w: train({"world": w}, data=data), ThreadScript()):
        assert_close(result, expected)
        assert seen < 0.6 * total


def test_fp16_saves_and_resumes_the_loss_scale_as_accelerate_does():
    def train_scaled(fleet, name, resume=None, **settings):
        def save(event, accelerator, epoch):
            if event == "epoch":
                accelerator.save_state(f"{name}-{epoch}")

        train(fleet, hook=save, resume=resume, scaler=torch.amp.GradScaler("cpu", **settings))
        return torch.load(f"{name}-2/scaler.pt")

    settings = {"init_scale": 8.0, "growth_factor": 1.1, "growth_interval": 4}
    expected = train_scaled(None, "plain", **settings)
    assert expected["scale"] > 8
    assert train_scaled({}, "shoal", **settings) == expected
    assert train_scaled({}, "resumed", resume=("shoal-0", 1, 0)) == expected
    Path("shoal-0/scaler.pt").unlink()  # Up to 0.7, it was not written.
    assert train_scaled({}, "old", resume=("shoal-0", 1, 0))["scale"] > 8


@pytest.mark.parametrize(("saved", "expected"), [(8.0, 8), (None, 2)])
def test_a_load_hook_may_open_the_fleet_in_fp16(saved, expected):
    scaler = saved and torch.amp.GradScaler("cpu", init_scale=saved)
    prepare(None, scaler=scaler)[0].save_state("saved")
    accelerator = prepare({}, scaler=torch.amp.GradScaler("cpu", init_scale=2.0))[0]
    accelerator.register_load_state_pre_hook(lambda *_: accelerator.fleet)
    accelerator.load_state("saved")
    assert (accelerator.fleet.loss_scale, accelerator.scaler) == (expected, None)
    accelerator.end_training()


def test_a_scaler_in_the_scripts_variable_counts_as_carried():
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=2)
    accelerator, model, optimizer, loader, *_ = prepare(
        {"unregistered_state": "error"}, scaler=scaler
    )
    for _ in accelerator.epochs(3):
        for x, y in loader:
            accelerator.backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
    accelerator.end_training()
    assert scaler.get_scale() > 8


def test_the_latest_checkpoint_gives_the_loss_scale():
    def prepare_scaled(scale, iteration):
        project = accelerate.utils.ProjectConfiguration(
            "project", automatic_checkpoint_naming=True, iteration=iteration
        )
        scaler = torch.amp.GradScaler("cpu", init_scale=scale) if scale else None
        return prepare({}, scaler=scaler, project_config=project)[0]

    prepare_scaled(None, 9).save_state()
    prepare_scaled(8.0, 10).save_state()
    accelerator = prepare_scaled(2.0, 0)
    assert accelerator.fleet.loss_scale == 2
    accelerator.load_state()
    assert accelerator.fleet.loss_scale == 8
    accelerator.end_training()


def run_after_each_epoch(workers, function):
    """Return each worker's results of ``function(accelerator)``, one for each epoch."""

    def worker(world):
        def hook(name, accelerator, _):
            if name == "epoch":
                results.append(function(accelerator))

        results = []
        train({"world": world}, hook=hook, data=TensorDataset(*DATA[:24]))
        return results

    return survivors(workers, worker, ThreadScript())


def test_a_shuffled_loader_is_divided():
    def read(accelerator):
        own = torch.cat(list(accelerator.prepare(DataLoader(range(32), 4, shuffle=True))))
        return accelerator.reduce(own.sum(), "sum").item(), accelerator.gather(own).tolist()

    first, second = run_after_each_epoch(2, read)
    assert first == second and first[0] != first[1]
    for total, samples in first:
        assert total == sum(range(32))
        assert sorted(samples) == list(range(32))


def test_a_sum_after_a_loader_that_cannot_be_divided_warns(caplog):
    def read(accelerator):
        batches = list(accelerator.prepare(DataLoader(range(8), 4, sampler=range(8))))
        accelerator.reduce(sum(batches), "sum")

    run_after_each_epoch(2, read)
    assert count_printed(caplog, "counts each sample once per worker") == 1


def train_with_second_loader(fleet, *, is_first=False, **options):
    accelerator, model, optimizer, loader, _, _ = prepare(fleet, data=TensorDataset(*DATA[:32]))
    other, rows = accelerator.prepare(DataLoader(range(40), 4, **options)), []
    for _ in accelerator.epochs(2):
        for pair in zip(*[other, loader][:: 1 if is_first else -1], strict=False):
            indices, (x, y) = pair[:: 1 if is_first else -1]
            rows.append(accelerator.gather(indices))
            accelerator.backward(nn.functional.mse_loss(model(x + indices[:, None] / 40), y))
            optimizer.step()
    accelerator.end_training()
    return torch.cat(rows).view(2, -1).tolist()


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("shuffle", [False, True])
def test_a_second_loader_in_the_training_loop_is_divided(shuffle, is_first):
    def worker(world):
        return train_with_second_loader({"world": world}, is_first=is_first, shuffle=shuffle)

    for epochs in survivors(2, worker, ThreadScript()):
        assert [len(set(samples)) for samples in epochs] == [32, 32]
        assert epochs[0] != epochs[1] if shuffle else epochs == [list(range(32))] * 2


def test_a_second_training_loader_that_cannot_be_divided_warns(caplog):
    survivors(
        2, lambda w: train_with_second_loader({"world": w}, sampler=range(40)), ThreadScript()
    )
    assert "Every worker trains on all batches" in caplog.text


def test_a_second_loader_does_not_put_the_output_model_into_a_training_step():
    with pytest.raises(shoal.UsageError, match="Do not prepare that loader"):
        train_with_second_loader(
            {"sync": shoal.sync.DiLoCo(sync_every=500, outer_lr=0.7, outer_momentum=0.9)}
        )


def test_a_local_gather_beside_an_open_loader_warns(monkeypatch, caplog):
    monkeypatch.setattr("shoal.ports.accelerate.collectives.count_start_workers", lambda: 2)
    accelerator, *_, validation, _ = prepare({})
    batches = iter(validation)
    assert len(accelerator.gather_for_metrics(next(batches)[0])) == 4
    assert not list_warnings(caplog)
    accelerator.gather(torch.tensor([accelerator.process_index]))
    assert "returns this worker's own value" in caplog.text


def test_inputs_are_split_between_the_workers():
    def split(accelerator):
        with accelerator.split_between_processes(list("abcde")) as letters:
            whole = accelerator.gather_for_metrics(letters)
        inputs = {"x": torch.arange(4), "y": [0, 1, 2, 3]}
        with accelerator.split_between_processes(inputs, apply_padding=True) as padded:
            return letters, whole, padded["x"].tolist(), padded["y"]

    shares = [("ab", [0, 1]), ("cd", [2, 3]), ("e", [3, 3])]
    for results, (letters, padded) in zip(run_after_each_epoch(3, split), shares, strict=True):
        assert results == [(list(letters), list("abcde"), padded, padded)] * 3


def test_the_functions_of_accelerate_utils_reach_all_workers():
    def communicate(accelerator):
        rank, utils = accelerator.process_index, accelerate.utils
        own = torch.tensor([rank + 1.0])
        loader = accelerator.prepare(DataLoader(range(6), 2))
        return [
            gather_object([f"text {rank}"]),
            average(own).item(),
            utils.gather(utils.pad_across_processes(own.repeat(rank + 1))).tolist(),
            utils.broadcast_object_list([rank], from_process=1),
            utils.broadcast({"x": own})["x"].item() + own.item(),
            sorted({i for batch in loader for i in gather_object(batch.tolist())}),
        ]

    expected = [["text 0", "text 1"], 1.5, [1, 0, 2, 2], [1], 2, list(range(6))]
    assert run_after_each_epoch(2, communicate) == [[expected] * 3] * 2
    assert gather_object(["alone"]) == ["alone"]


def test_a_collective_is_global_under_any_name():
    hidden = {"call": accelerate.utils.operations.gather_object}

    def communicate(accelerator):
        from accelerate.utils.operations import copy_tensor_to_devices

        rank = accelerator.process_index
        generator = torch.Generator().manual_seed(rank)
        accelerate.utils.synchronize_rng_states(["generator"], generator)
        copied = copy_tensor_to_devices(torch.ones(2) if rank else None)
        return hidden["call"]([Path(str(rank))]), generator.initial_seed(), copied.tolist()

    expected = [Path("0"), Path("1")], 0, [1, 1]
    assert run_after_each_epoch(2, communicate) == [[expected] * 3] * 2


def test_a_function_runs_on_the_chosen_worker():
    def call(accelerator):
        decorators = [accelerator.on_last_process, accelerator.on_process(process_index=1)]
        decorators.append(accelerator.on_local_process(local_process_index=0))
        return [decorate(lambda: accelerator.process_index)() for decorate in decorators]

    results = [epochs[-1] for epochs in run_after_each_epoch(3, call)]
    assert results == [[None, None, 0], [None, 1, None], [2, None, None]]


@pytest.mark.parametrize("event", ["validation", "epoch"])
def test_a_new_primary_evaluates_logs_and_saves(event):
    rows = []

    def worker(world):
        def hook(name, accelerator, epoch):
            if name == "start" and accelerator.is_main_process and world.number == 0:
                accelerator.init_trackers("project", {"lr": 0.1})
            if (name, epoch, world.number) == (event, 2, 0):
                support.die(world, accelerator.fleet)
            if name == "epoch":
                accelerator.log({}, step=epoch)
                accelerator.save_state()

        project = ProjectConfiguration("out", automatic_checkpoint_naming=True, total_limit=2)
        fleet = {"world": world, "batch_policy": "constant:12"}
        return train(fleet, accumulation=3, hook=hook, log_with=Rows(rows), project_config=project)[
            0
        ]

    expected, _ = train(accumulation=3)
    for result in survivors(3, worker, ThreadScript(kills={0: 999})):
        assert_close(result, expected)
    assert rows[:4] == [{"lr": 0.1}, 0, 1, {"lr": 0.1}]
    assert sorted(path.name for path in Path("out/checkpoints").iterdir()) == [
        "checkpoint_1",
        "checkpoint_2",
    ]
    assert_close(load_file("out/checkpoints/checkpoint_2/model.safetensors")["weight"], expected[0])


@pytest.mark.parametrize(("step", "by_hand"), [(9, False), (12, False), (12, True)])
def test_a_checkpoint_written_without_shoal_resumes(step, by_hand):
    def save(name, accelerator, steps):
        if (name, steps) == ("step", step):
            accelerator.save_state("plain")

    expected, _ = train(hook=save)
    assert_close(train({}, resume=("plain", *divmod(step, 9)), by_hand=by_hand)[0], expected)


def test_a_joiner_does_not_need_the_checkpoint_that_the_run_began_from(monkeypatch):
    def save(name, accelerator, steps):
        if (name, steps) == ("step", 9):
            accelerator.save_state("plain")

    def worker(world):
        fleet = {"world": world, "batch_policy": "constant:4"}
        return train(fleet, resume=("deleted" if world.number else "plain", 1, 0))[0]

    expected, _ = train(hook=save)
    monkeypatch.setattr("shoal.ports.accelerate.accelerator.may_join_a_run", lambda: True)
    assert_close(survivors(2, worker, ThreadScript(joins={1: 2})), [expected] * 2)
    with pytest.raises(shoal.UsageError, match="no complete checkpoint at deleted"):
        train({}, resume=("deleted", 1, 0))


def test_a_scheduler_that_steps_before_the_optimizer_is_not_ignored():
    accelerator, model, _, loader, _, scheduler = prepare({})
    with pytest.raises(shoal.UsageError, match="after the optimizer"), accelerator.fleet:
        for _ in accelerator.epochs(1):
            for x, _ in loader:
                accelerator.backward(model(x).sum())
                scheduler.step()


class History:
    """Its state holds objects that only a pickle can."""

    def __init__(self):
        self.norms = deque(maxlen=3)

    def state_dict(self):
        return {"norms": self.norms}

    def load_state_dict(self, state):
        self.norms = state["norms"]


def train_with_teacher(fleet, *, stop_step=None, load=None):
    """A teacher, a registered object and a value that hooks save all enter the loss."""
    accelerator, model, optimizer, loader, _, _ = prepare(
        fleet, data=TensorDataset(*DATA[:32]), accumulation=2
    )
    teacher = accelerator.prepare(copy.deepcopy(model).requires_grad_(False))
    history, scale, calls = History(), torch.ones(()), []

    def save_scale(models, weights, directory):
        assert len(models) == len(weights) == 2
        accelerator.wait_for_everyone()
        if accelerator.is_main_process:
            accelerator.save([scale, models[0].weight.half()], Path(directory, "scale.pt"))

    def load_scale(models, directory):
        value, weight = torch.load(Path(directory, "scale.pt"))
        scale.copy_(value)
        models[0].weight.detach().copy_(weight)
        calls.append(len(models))

    accelerator.register_for_checkpointing(history)
    accelerator.register_save_state_pre_hook(save_scale)
    accelerator.register_load_state_pre_hook(load_scale)
    if load:
        accelerator.load_state(load)
    for epoch in range(bool(load), 3) if fleet is None else accelerator.epochs(3):
        for x, y in loader:
            target = y * scale + teacher(x) / (1 + sum(history.norms))
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.mse_loss(model(x), target))
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                teacher.weight.lerp_(model.weight.detach(), 0.3)
                history.norms.append(model.weight.detach().norm())
                scale.mul_(0.9)
            if fleet and accelerator.fleet.step_count == stop_step:
                accelerator.fleet.stop()
        if fleet is None and epoch == 0:
            accelerator.save_state("plain")
    accelerator.end_training()
    return [model.weight, teacher.weight, scale], calls


def test_what_survives_accelerates_resume_survives_a_resume_and_a_join(caplog):
    train_with_teacher(None)
    expected, (hook_call,) = train_with_teacher(None, load="plain")
    train_with_teacher({"run_dir": "run"}, stop_step=6)
    result, calls = train_with_teacher({"run_dir": "run", "resume": True})
    assert_close(result, expected)
    assert set(calls) == {hook_call}

    def worker(world):
        return train_with_teacher({"world": world, "batch_policy": "constant:8"})[0]

    for result in survivors(3, worker, SCRIPTS["kill and join"]):
        assert_close(result, expected)
    assert not list_warnings(caplog)


def test_a_checkpoint_after_the_batches_does_not_repeat_an_update_of_the_teacher():
    def run(fleet, *, is_interrupted=False):
        accelerator, model, optimizer, loader, _, _ = prepare(fleet)
        teacher = accelerator.prepare(copy.deepcopy(model).requires_grad_(False))
        for _ in getattr(accelerator, "epochs", range)(2):
            for x, y in loader:
                accelerator.backward(nn.functional.mse_loss(model(x), y + teacher(x)))
                optimizer.step()
                optimizer.zero_grad()
            teacher.weight.lerp_(model.weight.detach(), 0.3)
            if is_interrupted:
                with accelerator.fleet:
                    accelerator.fleet.checkpoint()
                    raise InterruptedError
        accelerator.end_training()
        return [model.weight, teacher.weight]

    with pytest.raises(InterruptedError):
        run({"run_dir": "run"}, is_interrupted=True)
    assert_close(run({"run_dir": "run", "resume": True}), run(None))


def test_a_variable_that_the_hooks_mention_but_do_not_store_is_reported(caplog):
    accelerator, model, optimizer, loader, _, _ = prepare({"run_dir": "run"})
    scale, average, progress = torch.ones(()), torch.zeros(3), {"seen": 0}

    def save(models, weights, directory):
        torch.save(scale, Path(directory, "scale.pt"))
        Path(directory, "progress.json").write_text(json.dumps(progress))

    def load(models, directory):
        scale.copy_(torch.load(Path(directory, "scale.pt")).to(average.device))
        progress.update(json.loads(Path(directory, "progress.json").read_text()))

    accelerator.register_save_state_pre_hook(save)
    accelerator.register_load_state_pre_hook(load)
    for _ in accelerator.epochs(1):
        for x, y in loader:
            accelerator.backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
            scale.mul_(0.9)
            average.add_(0.25)
            progress["seen"] += len(x)
    accelerator.end_training()
    (message,) = list_warnings(caplog)
    assert message.startswith("Training changes average, which")


def train_with_hooked_counts(fleet, *, gathers_in_steps=True):
    """Count the passes through each place of a loop, in a dict that only the hooks carry."""
    data = TensorDataset(*DATA[:16])
    accelerator, model, optimizer, loader, _, _ = prepare(fleet, data=data)
    counts = Counter()

    def save(models, weights, directory):
        Path(directory, "counts.json").write_text(json.dumps(counts))

    def load(models, directory):
        counts.clear()
        counts.update(json.loads(Path(directory, "counts.json").read_text()))

    def count_around_gather(place):
        counts[f"before {place}"] += 1
        accelerator.gather(torch.ones(1))
        counts[f"after {place}"] += 1

    accelerator.register_save_state_pre_hook(save)
    accelerator.register_load_state_pre_hook(load)
    for _ in accelerator.epochs(2):
        count_around_gather("top")
        for x, y in loader:
            accelerator.backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
            if gathers_in_steps:
                count_around_gather("step")
        count_around_gather("first end")
        count_around_gather("second end")
    accelerator.end_training()
    return dict(counts), model.weight


@pytest.mark.parametrize("missed", range(10))  # the five gathers of each epoch
@pytest.mark.release_check
def test_a_worker_that_misses_a_gather_changes_the_hooks_state_once(missed, monkeypatch):
    def run():
        return survivors(2, lambda w: train_with_hooked_counts({"world": w}), ThreadScript())

    gather_messages = evaluator.gather_messages
    calls = itertools.count()

    def gather_and_lose(session, messages):
        result = gather_messages(session, messages)
        if session.world.number == 0 and next(calls) == missed:
            raise ExchangeFailed("Only the peer got the result.")
        return result

    expected = run()
    monkeypatch.setattr(evaluator, "gather_messages", gather_and_lose)
    assert_close(run(), expected)
    assert next(calls) > missed


@pytest.mark.parametrize("exchange", [2, 7])  # the last step of each epoch
@pytest.mark.release_check
def test_a_worker_that_misses_an_epochs_last_step_changes_the_hooks_state_once(exchange):
    def run(world):
        return train_with_hooked_counts({"world": world}, gathers_in_steps=False)

    script = ThreadScript(failures={exchange: [0]})
    assert_close(survivors(2, run, script), survivors(2, run, ThreadScript()))


def test_a_teacher_is_not_updated_by_a_step_that_is_repeated():
    def run(fleet, size):
        data = TensorDataset(*DATA[:32])
        accelerator, model, optimizer, loader, _, _ = prepare(fleet, data=data, batch_size=size)
        teacher = accelerator.prepare(copy.deepcopy(model).requires_grad_(False))
        for _ in getattr(accelerator, "epochs", range)(1):
            for x, y in loader:
                accelerator.backward(nn.functional.mse_loss(model(x), y))
                optimizer.step()
                optimizer.zero_grad()
                teacher.weight.lerp_(model.weight.detach(), 0.3)
        accelerator.end_training()
        return teacher.weight

    script = ThreadScript(failures={2: [0, 1]})
    assert_close(survivors(2, lambda w: run({"world": w}, 4), script), [run(None, 8)] * 2)


@pytest.mark.parametrize("owner", ["optimizer", "model"])
@pytest.mark.parametrize("set_to_none", [False, True])
def test_zero_grad_may_keep_zeros(set_to_none, owner):
    def run(accelerator):
        model = nn.ParameterList([torch.ones(()), torch.ones(())])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(range(8)))
        for _ in getattr(accelerator, "epochs", range)(1):
            for index in loader:
                accelerator.backward(model[0] * (1 if index else model[1]))
                optimizer.step()
                (model if owner == "model" else optimizer).zero_grad(set_to_none)
        accelerator.end_training()
        return list(model)

    def worker(world):
        return run(Accelerator(cpu=True, shoal={"world": world, "batch_policy": "constant:1"}))

    expected = run(accelerate.Accelerator(cpu=True))
    assert_close(survivors(2, worker, ThreadScript(joins={1: 2}, kills={0: 5})), [expected])


def test_loops_that_shoal_cannot_drive_are_named():
    accelerator, model, _, loader, _, _ = prepare({})
    with pytest.raises(shoal.UsageError, match=r"accelerator\.epochs"):
        accelerator.backward(model(next(iter(loader))[0]).sum())
    with pytest.raises(shoal.UsageError, match="gradient_accumulation_steps"), accelerator.fleet:
        for _ in accelerator.epochs(1):
            for x, _ in loader:
                accelerator.backward(model(x).sum())
    with pytest.raises(shoal.UsageError, match="max_steps"):
        train({}, stop_step=3)
