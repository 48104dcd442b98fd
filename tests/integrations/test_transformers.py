"""ShoalTrainer gives the results of Trainer in a single process."""

import json
import math
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_callback import ExportableState

import shoal
from shoal.check import worker_script
from shoal.distributed.control.overrides import RunOverrides
from shoal.integrations.transformers import ShoalTrainer, elastic
from shoal.integrations.transformers import trainer as adapter
from shoal.testing.threads import ThreadScript
from tests.integrations import support
from tests.integrations.support import SCRIPTS, assert_close, survivors

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*pin_memory")]
DATA = [
    {"x": x, "labels": y}
    for x, y in torch.randn(34, 2, 3, generator=torch.Generator().manual_seed(0))
]


@pytest.fixture(autouse=True)
def isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(DATA)


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.eye(3))

    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(x @ self.weight, labels)}


def build(fleet=None, *, patience=99, data=DATA, model=None, kind=Trainer, **options):
    defaults = {
        "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 2,
        "learning_rate": 0.05,
        "train_sampling_strategy": "sequential",
        "logging_steps": 2,
        "eval_strategy": "steps",
        "save_steps": 2,
        "load_best_model_at_end": True,
        "use_cpu": True,
        "report_to": "none",
    }
    arguments = TrainingArguments("plain" if fleet is None else "shoal", **defaults | options)
    make = kind if fleet is None else partial(ShoalTrainer, shoal=fleet)
    stopping = EarlyStoppingCallback(patience, 9.0)
    return make(
        model or Regression(),
        arguments,
        train_dataset=data,
        eval_dataset=DATA,
        callbacks=[stopping],
    )


def train(fleet=None, **options):
    trainer = build(fleet, **options)
    trainer.train()
    return trainer


def logged(history):
    keys = ("step", "epoch", "loss", "eval_loss", "train_loss", "grad_norm", "learning_rate")
    return [{key: float(row[key]) for key in keys if key in row} for row in history]


def outcome(trainer):
    return trainer.model.weight, trainer.state.best_global_step, logged(trainer.state.log_history)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"max_steps": 7, "warmup_steps": 2, "max_grad_norm": 0.0},
        {"num_train_epochs": 1.5, "eval_on_start": True},
        {"patience": 2},
        {
            "patience": 1,
            "eval_strategy": "epoch",
            "save_strategy": "epoch",
            "logging_strategy": "epoch",
        },
        {
            "lr_scheduler_type": "reduce_lr_on_plateau",
            "lr_scheduler_kwargs": {"patience": 1, "threshold": 0.9},
        },
        {"bf16": True},
    ],
    ids=lambda options: ",".join(options),
)
def test_alone(options):
    assert_close(outcome(train({}, **options)), outcome(train(**options)))


def test_the_launchers_global_batch_sets_the_accumulation(monkeypatch):
    monkeypatch.setenv("SHOAL_OVERRIDES", json.dumps(RunOverrides(global_batch=16).to_dict()))
    assert_close(outcome(train({})), outcome(train(gradient_accumulation_steps=4)))


def test_the_parameters_of_a_loss_are_trained_and_not_clipped():
    def run(fleet):
        trainer, scale = build(fleet), nn.Parameter(torch.ones(()))
        trainer.optimizer = torch.optim.SGD([trainer.model.weight, scale], lr=0.05)
        trainer.model.register_forward_hook(lambda _, __, out: {"loss": out["loss"] * scale**2})
        trainer.model.zero_grad = trainer.optimizer.zero_grad  # Trainer clears only the model's.
        trainer.train()
        return outcome(trainer), scale

    assert_close(run({}), run(None))


def test_weights_that_are_mapped_from_a_file_are_aligned(tmp_path):
    torch.cat([torch.zeros(1), torch.eye(3).flatten()]).numpy().tofile(tmp_path / "weights")
    model = Regression()
    model.weight.data = torch.from_file(str(tmp_path / "weights"), size=10)[1:].view(3, 3)
    flat = torch.zeros(10)
    model.view = nn.Parameter(flat[1:], requires_grad=False)
    trainer, plain = build({}, model=model), build()
    trainer.train()
    plain.train()
    assert model.weight.data_ptr() % 64 == 0
    assert model.view.data_ptr() == flat[1:].data_ptr()
    torch.testing.assert_close(model.weight, plain.model.weight)


def test_stream():
    options = {"data": Stream(), "max_steps": 8}
    assert_close(train({}, **options).model.weight, train(**options).model.weight)


@pytest.mark.parametrize("accumulation", [1, 2])
def test_a_streams_epoch_is_the_share_of_the_run(accumulation):
    def list_epochs(fleet):
        options = {"max_steps": 3, "logging_steps": 1, "gradient_accumulation_steps": accumulation}
        trainer = train(fleet, data=Stream(), **options)
        return [row["epoch"] for row in trainer.state.log_history if "loss" in row]

    assert list_epochs({}) == list_epochs(None) == pytest.approx([1 / 3, 2 / 3, 1])


class Halving(Trainer):
    def training_step(self, *args):
        loss = super().training_step(*args)
        loss /= 2
        return loss


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.ci_cases("one-sided failures")
def test_the_log_has_the_loss_that_training_step_returns(script):
    def worker(world):
        trainer = elastic(build(kind=Halving), world=world, batch_policy="constant:8")
        trainer.train()
        return trainer

    expected = outcome(train(kind=Halving))
    for trainer in survivors(3, worker, SCRIPTS[script]):
        assert_close(outcome(trainer), expected)


@pytest.mark.release_check
def test_a_returned_loss_has_the_weight_of_its_part_of_a_split_batch():
    def list_losses(kind):
        def worker(world):
            trainer = elastic(build(kind=kind), world=world, batch_policy="split:16")
            trainer.train()
            return [row["loss"] for row in trainer.state.log_history if "loss" in row]

        return survivors(3, worker, ThreadScript())[0]

    assert list_losses(Halving) == pytest.approx([loss / 2 for loss in list_losses(Trainer)], 1e-5)


def test_an_epoch_begins_with_its_number_after_a_shortened_one(monkeypatch):
    monkeypatch.setenv("SHOAL_OVERRIDES", json.dumps(RunOverrides(epoch_steps=2).to_dict()))
    epochs = []

    class Recording(TrainerCallback):
        def on_epoch_begin(self, args, state, control, **_):
            epochs.append(state.epoch)

    trainer = build({})
    trainer.add_callback(Recording())
    trainer.train()
    assert epochs == [0, 1, 2]


def test_one_worker_under_leader():
    assert_close(
        outcome(train({"sync": shoal.sync.Leader(sync_every=64, pull=0.1)})), outcome(train())
    )


@pytest.mark.parametrize("script", ["idle", "one-sided failures"])
@pytest.mark.release_check
def test_all_workers_match_through_early_stopping(script):
    def worker(world):
        return train({"world": world, "batch_policy": "constant:8"}, patience=5)

    expected = outcome(train(patience=5))
    trainers = survivors(3, worker, SCRIPTS[script])
    assert sum(trainer.args.should_save for trainer in trainers) == 1
    for trainer in trainers:
        assert_close(outcome(trainer), expected)


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.release_check
def test_all_workers_count_the_operations_of_every_batch(script):
    class Counted(Regression):
        main_input_name = "x"

        def num_parameters(self, **_):
            return 9

    data = DATA[:30]  # An epoch's last step has batches of 4 and 2.

    def worker(world):
        return train({"world": world, "batch_policy": "constant:8"}, model=Counted(), data=data)

    expected = train(model=Counted(), data=data)
    assert expected.state.total_flos > 0
    for trainer in survivors(3, worker, SCRIPTS[script]):
        assert trainer.state.total_flos == expected.state.total_flos
        assert_close(outcome(trainer), outcome(expected))


@pytest.mark.release_check
def test_the_schedule_spans_the_run_as_the_fleet_grows():
    def worker(world):
        return train({"world": world}, gradient_accumulation_steps=1)

    for trainer in survivors(3, worker, ThreadScript(joins={2: 1})):
        assert trainer.fleet.samples_seen == 3 * len(DATA)
        assert trainer.state.global_step == trainer.state.max_steps < 27
        assert (trainer.state.epoch, trainer.lr_scheduler.last_epoch) == (3, 27)


@pytest.mark.parametrize("step", [5, 7])
def test_resume(step):
    class Crash(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == step:
                first.fleet.checkpoint()
                raise InterruptedError

    first = build({"run_dir": "run"}, patience=5)
    first.add_callback(Crash)
    with pytest.raises(InterruptedError):
        first.train()
    resumed = build({"run_dir": "run"}, patience=5)
    resumed.train(resume_from_checkpoint=True)
    assert_close(outcome(resumed), outcome(train(patience=5)))


class Counter(TrainerCallback, ExportableState):
    """Exports one number as an argument, and one as an attribute."""

    def __init__(self, steps=0):
        self.steps, self.total = steps, 0

    def on_step_end(self, args, state, control, **_):
        self.steps += 1
        self.total += self.steps

    def state(self):
        return {"args": {"steps": self.steps}, "attributes": {"total": self.total}}


class Averaging(Trainer):
    """Keeps an average of the weights in a file of the checkpoint."""

    average = 0.0

    def log(self, logs, *args):
        if "loss" in logs:
            self.average = (self.average + self.model.weight.detach()) / 2
        super().log(logs, *args)

    def _save(self, output_dir, *args, **kwargs):
        super()._save(output_dir, *args, **kwargs)
        torch.save(self.average, Path(output_dir, "average.pt"))

    def _load_from_checkpoint(self, path, *args):
        super()._load_from_checkpoint(path, *args)
        self.average = torch.load(Path(path, "average.pt"))


def test_a_later_base_class_loads_its_files_at_a_resume():
    loaded = []

    class Loading(Trainer):
        def _load_optimizer_and_scheduler(self, path):
            loaded.append(path)
            super()._load_optimizer_and_scheduler(path)

    class Both(ShoalTrainer, Loading):
        pass

    for resume in False, True:
        kind = partial(Both, shoal={"run_dir": "run", "resume": resume})
        build(None, kind=kind, data=DATA[:32]).train()
        assert any(loaded) == resume


def test_what_survives_trainers_resume_survives_a_resume_and_a_join():
    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == 7

    def run(fleet, *extra, path=None):
        options = {"restore_callback_states_from_checkpoint": True, "logging_steps": 1}
        trainer = build(None, kind=Averaging, data=DATA[:32], eval_steps=2, **options)
        trainer.args.load_best_model_at_end = False
        for callback in (Counter(), *extra):
            trainer.add_callback(callback)
        (trainer if fleet is None else elastic(trainer, **fleet)).train(path)
        counter = trainer.pop_callback(Counter)
        return trainer.model.weight, trainer.average, counter.steps, counter.total

    run(None)
    expected = run(None, path="plain/checkpoint-6")
    run({"run_dir": "run"}, Stop())
    assert_close(run({"run_dir": "run", "resume": True}), expected)
    script = SCRIPTS["kill and join"]
    for result in survivors(3, lambda w: run({"world": w, "batch_policy": "constant:8"}), script):
        assert_close(result, expected)


def test_what_a_callback_adds_to_the_trainers_state_survives_a_resume_and_a_join():
    class CountTokens(TrainerCallback):
        def __init__(self, stop_step=None):
            self.stop_step = stop_step

        def on_train_begin(self, args, state, control, **_):
            state.tokens = 0

        def on_step_end(self, args, state, control, **_):
            state.tokens += 8
            control.should_training_stop |= state.global_step == self.stop_step

    def run(fleet, stop_step=None):
        trainer = build(fleet, data=DATA[:32])
        trainer.add_callback(CountTokens(stop_step))
        trainer.train()
        return trainer.state.tokens

    expected = run(None)
    assert run({"run_dir": "run"}, stop_step=7) < expected
    assert run({"run_dir": "run", "resume": True}) == expected
    script = SCRIPTS["kill and join"]
    counts = survivors(3, lambda w: run({"world": w, "batch_policy": "constant:8"}), script)
    assert set(counts) == {expected}


@pytest.mark.release_check
@pytest.mark.parametrize("event", ["on_train_begin", "on_epoch_begin"])
def test_a_start_hook_changes_the_weights_once(event):
    def halve(self, args, state, control, model, **_):
        model.weight.data /= 2

    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == 7

    def run(fleet, *extra):
        trainer = build(fleet, data=DATA[:32])
        for callback in (type("Halving", (TrainerCallback,), {event: halve}), *extra):
            trainer.add_callback(callback)
        trainer.train()
        return trainer.model.weight

    expected = run(None)
    run({"run_dir": "run"}, Stop)
    assert_close(run({"run_dir": "run", "resume": True}), expected)
    script = SCRIPTS["kill and join"]
    for weight in survivors(3, lambda w: run({"world": w, "batch_policy": "constant:8"}), script):
        assert_close(weight, expected)


def test_the_order_follows_the_seed_of_rank_zero():
    def run(fleet, seed):
        trainer = build(fleet, data_seed=seed, train_sampling_strategy="random", max_steps=2)
        trainer.train()
        return trainer.model.weight

    def worker(world):
        return run({"world": world, "batch_policy": "constant:8"}, 1 + world.number)

    assert not torch.allclose(run({}, 1), run({}, 2))
    assert_close(survivors(2, worker, ThreadScript()), [run(None, 1)] * 2)


def test_a_shuffled_run_has_the_order_of_trainer():
    options = {"train_sampling_strategy": "random"}
    assert_close(outcome(train({}, **options)), outcome(train(**options)))


@pytest.mark.release_check
def test_a_run_that_began_in_shoals_order_keeps_it():
    """A seed gives that order, which every run had up to 0.6."""
    options = {"train_sampling_strategy": "random"}

    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 7:
                raise KeyboardInterrupt

    first = build({"seed": 42, "run_dir": "run", "checkpoint_seconds": 1e-9}, **options)
    first.add_callback(Stop)
    with pytest.raises(KeyboardInterrupt):
        first.train()
    resumed = train({"run_dir": "run", "resume": True}, **options)
    assert_close(resumed.model.weight, train({"seed": 42}, **options).model.weight)
    assert not torch.allclose(resumed.model.weight, train({}, **options).model.weight)


def test_the_survey_of_shoal_check_shifts_the_seed():
    def run(seed):
        trainer = build({}, seed=seed, train_sampling_strategy="random", max_steps=2)
        trainer.train()
        return trainer.model.weight

    expected = run(2)
    worker_script.shift_seeds(torch)
    try:
        assert_close(run(1), expected)
    finally:
        worker_script._SEEDS.undo()


@pytest.mark.parametrize(("policy", "size"), [("proportional", 2), ("constant:16", 1)])
def test_the_arguments_give_the_global_batch(policy, size, monkeypatch):
    def worker(world):
        trainer = train({"world": world, "batch_policy": policy}, max_steps=4)
        batch = trainer.get_total_train_batch_size(trainer.args)
        return trainer.args.world_size, batch, trainer.state.num_train_epochs

    support.plan_for(2, monkeypatch)
    assert survivors(2, worker, ThreadScript()) == [(size, 16, 2)] * 2  # 3 steps an epoch


@pytest.mark.parametrize(("step", "workers"), [(4, 1), (8, 1), (10, 1), (4, 2)])
@pytest.mark.ci_cases("8-1", "10-1")
def test_a_checkpoint_written_without_shoal_resumes(step, workers):
    expected = train()

    def worker(world):
        trainer = build({"world": world, "batch_policy": "constant:8"})
        trainer.train(resume_from_checkpoint=f"plain/checkpoint-{step}")
        return trainer

    for trainer in survivors(workers, worker, ThreadScript()):
        assert_close(trainer.model.weight, expected.model.weight)
        assert_close(
            logged(trainer.state.log_history[:-1]), logged(expected.state.log_history[:-1])
        )


def test_a_joiner_does_not_need_the_checkpoint_that_the_run_began_from(monkeypatch):
    def worker(world):
        trainer = build({"world": world, "batch_policy": "constant:8"})
        trainer.train(f"plain/checkpoint-{'deleted' if world.number else 4}")
        return trainer.model.weight

    expected = train().model.weight
    monkeypatch.setattr(adapter, "may_join_a_run", lambda: True)
    assert_close(survivors(2, worker, ThreadScript(joins={1: 2})), [expected] * 2)
    with pytest.raises(shoal.UsageError, match="no complete checkpoint at deleted"):
        build({}).train("deleted")


def test_a_schedule_keeps_its_length_when_a_checkpoint_resumes_on_more_workers(monkeypatch):
    train(gradient_accumulation_steps=1, save_steps=9, logging_steps=9)
    support.plan_for(2, monkeypatch)

    def worker(world):
        trainer = build({"world": world}, gradient_accumulation_steps=1)
        trainer.train(resume_from_checkpoint="plain/checkpoint-9")
        return (
            trainer.state.global_step,
            trainer.lr_scheduler.lr_lambdas[0](18),
            trainer.lr_scheduler.last_epoch,
        )

    assert survivors(2, worker, ThreadScript()) == [(19, pytest.approx(1 / 3), 27)] * 2


class Tokens(nn.Module):
    """Takes the token count. As BERT's classifiers do, it may then ignore it."""

    def __init__(self, uses_count):
        super().__init__()
        self.weight = nn.Parameter(torch.eye(3))
        self.uses_count = uses_count

    def forward(self, x, labels, num_items_in_batch=None, **_):
        errors = (x @ self.weight - labels).square()[labels != -100]
        count = num_items_in_batch if self.uses_count and num_items_in_batch else len(errors)
        return {"loss": errors.sum() / count, "logits": x @ self.weight}


MASKED = [
    row | {"labels": row["labels"].where(torch.arange(3) <= i % 3, -100)}
    for i, row in enumerate(DATA)
]


@pytest.mark.parametrize("uses_count", [False, True])
@pytest.mark.parametrize(
    ("workers", "policy"), [(2, "constant:16"), (3, "constant:16"), (2, "proportional")]
)
@pytest.mark.release_check
def test_the_loss_has_trainers_own_scale(uses_count, workers, policy, monkeypatch):
    def run(fleet, **options):
        trainer = build(fleet, data=data, model=Tokens(uses_count), warmup_steps=2, **options)
        trainer.train()
        return outcome(trainer)

    # DDP divides an epoch's last, short step in another way than one process.
    data = MASKED[:32] if policy == "proportional" else MASKED
    support.plan_for(workers, monkeypatch)
    expected = run(None, gradient_accumulation_steps=4)
    for result in survivors(
        workers, lambda w: run({"world": w, "batch_policy": policy}), ThreadScript()
    ):
        assert_close(result, expected)


class Kill(TrainerCallback):
    def __init__(self, trainer, world, event, step):
        def kill(args, state, control, **_):
            if world.number == 0 and state.global_step == step:
                support.die(world, trainer.fleet)

        setattr(self, event, kill)


@pytest.mark.parametrize("event", ["on_prediction_step", "on_evaluate"])
@pytest.mark.parametrize("step", [2, 6])
@pytest.mark.ci_cases("2-on_prediction_step")
def test_the_best_model_survives_a_kill(event, step):
    def run(fleet, world=None):
        def best(p):
            return {"score": -abs(trainer.state.global_step - step) + p.predictions.mean() / 99}

        trainer = build(fleet, data=DATA[:16], model=Tokens(True), metric_for_best_model="score")
        trainer.compute_metrics = best
        if world is not None:
            trainer.add_callback(Kill(trainer, world, event, step))
        trainer.train()
        return (
            outcome(trainer),
            trainer.state.best_metric,
            len(list(Path(trainer.state.best_model_checkpoint).iterdir())),
        )

    expected = run(None)
    assert expected[0][1] == step
    for result in survivors(
        3,
        lambda w: run({"world": w, "batch_policy": "constant:8"}, w),
        ThreadScript(kills={0: 999}),
    ):
        assert_close(result, expected)


def test_the_workers_divide_the_evaluation():
    def run(fleet):
        trainer, seen, predictions = build(fleet, model=Tokens(True), max_steps=2), [], []
        trainer.model.register_forward_hook(
            lambda m, _, out: seen.extend([] if m.training else out["logits"])
        )
        trainer.compute_metrics = lambda p: predictions.append([p.predictions, p.label_ids]) or {}
        trainer.train()
        return len(seen), predictions, outcome(trainer)

    total, *expected = run(None)
    results = survivors(
        2, lambda w: run({"world": w, "batch_policy": "constant:8"}), ThreadScript()
    )
    assert [result[0] for result in results] == [16, total - 16]
    for result in results:
        assert_close(result[1:], expected)


@pytest.mark.release_check
def test_elastic_keeps_a_subclass_and_its_gathers_are_global():
    class Counting(Trainer):
        samples = 0

        def compute_loss(self, model, inputs, **options):
            if model.training:
                self.samples += self.accelerator.gather(torch.tensor(len(inputs["x"]))).sum().item()
            return super().compute_loss(model, inputs, **options)

    def worker(world):
        trainer = build(None, kind=Counting, gradient_accumulation_steps=1)
        assert elastic(trainer, world=world, batch_policy="constant:8") is trainer
        trainer.train()
        return trainer

    trainers = survivors(2, worker, ThreadScript())
    assert isinstance(trainers[0], Counting) and trainers[0].samples == 3 * len(DATA)
    assert_close(outcome(trainers[1]), outcome(train()))


def test_fp16_scales_the_loss_and_skips_the_schedule_after_an_overflow():
    trainer = build({}, max_steps=12)
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu")  # Accelerate makes one only for a GPU.
    trainer.model.register_forward_hook(lambda _, __, out: {"loss": out["loss"] * 8})
    trainer.train()
    skipped = 16 - int(math.log2(trainer.fleet.loss_scale))
    assert 0 < skipped == 12 - trainer.lr_scheduler.last_epoch < 12


def test_fp16_saves_and_resumes_the_loss_scale_as_trainer_does():
    def train_scaled(fleet, checkpoint=None, **settings):
        trainer = build(fleet, max_steps=6, max_grad_norm=0.0)
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", **settings)
        trainer.train(checkpoint)
        return torch.load(f"{trainer.args.output_dir}/checkpoint-6/scaler.pt")

    settings = {"init_scale": 8.0, "growth_factor": 4.0, "growth_interval": 4}
    expected = train_scaled(None, **settings)
    assert (expected["scale"], expected["_growth_tracker"]) == (32, 2)
    assert train_scaled({}, **settings) == expected
    assert train_scaled({}, "plain/checkpoint-2") == expected


@pytest.mark.release_check
def test_a_second_train_is_as_in_trainer():
    trainers = train({}), train()
    for trainer in trainers:
        trainer.train()
    assert_close(*map(outcome, trainers))


def test_trainers_that_shoal_cannot_drive_are_named(monkeypatch, caplog):
    trainer = build(None)
    monkeypatch.setattr(adapter.transformers, "__version__", "5.5.4")
    with pytest.raises(shoal.UsageError, match=r"transformers>=5\.6"):
        elastic(trainer)
    monkeypatch.setattr(adapter.transformers, "__version__", "5.99.0")
    trainer._buffered_inputs = None  # As in TRL's GRPOTrainer.
    with pytest.raises(shoal.UsageError, match="regroups its batches"):
        elastic(trainer)
    assert "not with 5.99.0" in caplog.text and type(trainer) is Trainer
    trainer.model = object.__new__(FullyShardedDataParallel)  # Its __init__ needs a GPU.
    nn.Module.__init__(trainer.model)
    trainer.model._fsdp_wrapped_module = nn.Identity()
    with pytest.raises(shoal.UsageError, match="FullyShardedDataParallel"):
        elastic(trainer)


@pytest.mark.release_check
def test_a_trainer_with_its_own_epoch_is_refused():
    class EpochTrainer(Trainer):
        def _run_epoch(self, *args, **kwargs):
            return super()._run_epoch(*args, **kwargs)

    trainer = build(None)
    trainer.__class__ = EpochTrainer
    with pytest.raises(shoal.UsageError, match=r"EpochTrainer, which has its own _run_epoch"):
        elastic(trainer)


@pytest.mark.parametrize("name", ["auto_find_batch_size", "save_on_each_node"])
def test_unsupported_options_are_named(name):
    with pytest.raises(shoal.UsageError, match=name):
        build({}, **{name: True})


@pytest.mark.processes
@pytest.mark.timeout(400)
@pytest.mark.release_check
def test_example_survives_losing_its_primary(tmp_path, monkeypatch):
    class PlainTrainer(Trainer):
        def __init__(self, *args, shoal, **kwargs):
            super().__init__(*args, **kwargs)

    def read(side):
        state = json.loads((tmp_path / side / "trainer_state.json").read_text())
        return load_file(tmp_path / side / "adapter_model.safetensors"), logged(
            state["log_history"]
        )

    example = ("transformers_lora.py", tmp_path, "--model=tiny", "--paragraphs=74", "--epochs=2")
    support.run_example_with_failure(*example, kill_step=3)
    support.run_example_plainly(*example, monkeypatch=monkeypatch, ShoalTrainer=PlainTrainer)
    assert_close(read("shoal"), read("plain"))
