"""ShoalTrainer gives the results of Trainer in a single process."""

import json
from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

import shoal
from shoal.integrations.transformers import ShoalTrainer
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


def build(fleet=None, *, patience=99, data=DATA, **options):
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
    make = Trainer if fleet is None else partial(ShoalTrainer, shoal=fleet)
    stopping = EarlyStoppingCallback(patience, 9.0)
    return make(
        Regression(), arguments, train_dataset=data, eval_dataset=DATA, callbacks=[stopping]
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


def test_stream():
    options = {"data": Stream(), "max_steps": 8}
    assert_close(train({}, **options).model.weight, train(**options).model.weight)


def test_one_worker_under_leader():
    assert_close(outcome(train({"sync": shoal.sync.Leader()})), outcome(train()))


@pytest.mark.parametrize("script", SCRIPTS)
def test_all_workers_match_through_early_stopping(script):
    def worker(world):
        return train({"world": world, "batch_policy": "constant:8"}, patience=5)

    expected = outcome(train(patience=5))
    trainers = survivors(3, worker, SCRIPTS[script])
    assert sum(trainer.args.should_save for trainer in trainers) == 1
    for trainer in trainers:
        assert_close(outcome(trainer), expected)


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
    with pytest.raises(shoal.UsageError, match="resume_from_checkpoint"):
        build({}).train(resume_from_checkpoint=True)


@pytest.mark.parametrize(
    "name", ["auto_find_batch_size", "fp16", "include_num_input_tokens_seen", "save_on_each_node"]
)
def test_unsupported_options_are_named(name):
    with pytest.raises(shoal.UsageError, match=name):
        build({}, **{name: True})


@pytest.mark.processes
@pytest.mark.timeout(400)
def test_example_survives_losing_its_primary(tmp_path, monkeypatch):
    class PlainTrainer(Trainer):
        def __init__(self, *args, shoal, **kwargs):
            super().__init__(*args, **kwargs)

        def _get_train_sampler(self, dataset):
            return support.FleetOrder(dataset, self.args.seed)

    def read(side):
        state = json.loads((tmp_path / side / "trainer_state.json").read_text())
        return load_file(tmp_path / side / "adapter_model.safetensors"), logged(
            state["log_history"]
        )

    example = ("transformers_lora.py", tmp_path, "--model=tiny", "--paragraphs=74", "--epochs=2")
    support.run_example_with_failure(*example, kill_step=3)
    support.run_example_plainly(*example, monkeypatch=monkeypatch, ShoalTrainer=PlainTrainer)
    assert_close(read("shoal"), read("plain"))
