"""Studies and simulations train and evaluate each kind of workload as a plain PyTorch loop does."""

from __future__ import annotations

import gc
import math
import weakref
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

from shoal.data import Order
from shoal.data.randomness import SampleRandomness
from shoal.errors import UsageError
from shoal.papers.simulation.cluster import SimulatedCluster
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.simulate import run_cluster
from shoal.papers.simulation.training import OptimizerConfig
from shoal.study import (
    Budget,
    CurveSpec,
    Discrete,
    Goal,
    SetMetric,
    Space,
    StudySpec,
    Workload,
    cross_entropy,
)
from shoal.study.engines import eager
from shoal.study.engines.autotuning import autotune, trials_of
from shoal.study.engines.eager import EagerEngine
from shoal.study.engines.task import Task
from shoal.study.execution.evaluation import StreamingEvaluator, TrialEvaluator
from shoal.study.execution.search_run import SearchCheckpoint, load_checkpoint, save_checkpoint
from shoal.study.run import run_study
from shoal.study.status import read_status
from shoal.sync.registry import by_name

SAMPLES, BATCH, STEPS, LR = 20, 8, 8, 0.05
Y = torch.arange(SAMPLES) % 2
X = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(0)) + Y[:, None]


class Augmented:
    def __init__(self, length=SAMPLES):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return X[index % SAMPLES] + torch.randn(4) / 4, Y[index % SAMPLES]


class Net(nn.Sequential):
    def __init__(self, width=5, gain=1.0, dropout=0.0, frozen=False):
        super().__init__(nn.Linear(4, width), nn.Tanh(), nn.Dropout(dropout), nn.Linear(width, 2))
        self[0].requires_grad_(not frozen)
        self.gain = gain

    def forward(self, x):
        return super().forward(x) * self.gain


class Detector(Net):
    """Returns losses in training mode and predictions in eval mode."""

    def forward(self, x, y):
        logits = super().forward(x)
        return {"loss": functional.cross_entropy(logits, y)} if self.training else [logits]


def pad(samples):
    x, y = zip(*samples, strict=True)
    return pad_sequence(x, True), pad_sequence(y, True, -100)


def token_loss(logits, y):
    return functional.cross_entropy(logits.flatten(0, -2), y.flatten())


PAIRS = list(zip(X, Y, strict=True))
DICTS = [{"x": x, "y": y} for x, y in PAIRS]
# Every third sequence has no labels.
SEQUENCES = [(X[i:], Y[i:] if i % 3 else Y[i:] * 0 - 100) for i in range(SAMPLES)]
TOKENS = {
    "train": SEQUENCES,
    "val": SEQUENCES,
    "collate": pad,
    "loss": token_loss,
    "loss_weight": lambda y: (y >= 0).sum(),
}
KINDS = {
    "augmentation": {"train": Augmented()},
    "micro_batch": {"micro_batch": 3},
    "frozen": {"model": partial(Net, frozen=True)},
    "tokens": TOKENS,
    "accumulated tokens": TOKENS | {"micro_batch": 1},
    "detection": {
        "model": Detector,
        "train": DICTS,
        "val": DICTS,
        "micro_batch": 3,
        "loss": lambda output, batch: output["loss"],
        "loss_weight": lambda batch: len(batch["y"]),
        "metrics": {"loss": lambda output, batch: cross_entropy(output[0], batch["y"])},
    },
}
OPTIMIZERS = [
    (
        "adam",
        {"beta1": 0.5, "amsgrad": 1.0},
        partial(torch.optim.Adam, betas=(0.5, 0.999), amsgrad=True),
    ),
    ("rmsprop", {"momentum": 0.9}, partial(torch.optim.RMSprop, momentum=0.9)),
    (
        "adagrad",
        {"initial_accumulator_value": 0.1},
        partial(torch.optim.Adagrad, initial_accumulator_value=0.1),
    ),
    *[
        (name.lower(), {}, getattr(torch.optim, name))
        for name in ("NAdam", "Adafactor", "ASGD", "Rprop")
    ],
]


def make_workload(**changes):
    settings = {"model": Net, "loss": cross_entropy, "train": PAIRS, "val": PAIRS} | changes
    return Workload(name="w", **{"metrics": {"loss": settings["loss"]}} | settings)


def make_task(workload, optimizer="sgd", schedule="constant", **fixed):
    space = Space({"lr": Discrete(values=(LR,))})
    curve = CurveSpec(optimizer=optimizer, schedule=schedule, space=space, fixed=fixed)
    return Task(workload=workload, curve=curve, global_batch=BATCH)


def plain_loss(model, samples, settings, loss=token_loss):
    batch = settings.get("collate", default_collate)(samples)
    return model(**batch)["loss"] if isinstance(batch, dict) else loss(model(batch[0]), batch[1])


def train_plain(
    settings, seed, optimizer=torch.optim.SGD, clip=math.inf, factor=lambda step: 1, loss=token_loss
):
    torch.manual_seed(seed)
    model = settings.get("model", Net)()
    optimizer = optimizer(model.parameters(), lr=LR)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    samples = []
    for epoch in range(4):
        with SampleRandomness(seed, epoch) as randomness:
            for index in Order(n=SAMPLES, seed=seed, epoch=epoch).take(0, SAMPLES).tolist():
                randomness.at(index)
                samples.append(settings.get("train", PAIRS)[index])
    for step in range(STEPS):
        optimizer.zero_grad()
        plain_loss(model, samples[step * BATCH :][:BATCH], settings, loss).backward()
        nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
        scheduler.step()
    return model


def check_trial(task, settings, **plain):
    """Compare the weights and validation loss of a trial that is paused once."""
    (trial,) = trials_of(task, 1)
    first, second = EagerEngine(task), EagerEngine(task)
    evaluator = StreamingEvaluator(task.workload, [Goal(metric="val/loss", value=0.1)], full=True)
    first.admit(trial)
    evaluator.evaluate_portion(first, {0: 0})
    first.advance({0: 3})
    second.admit(trial, first.save(0))
    second.advance({0: STEPS})
    model = train_plain(settings, trial.seed, **plain)
    torch.testing.assert_close(dict(second.weights(0)), dict(model.state_dict()))
    value = evaluator.evaluate_portion(second, {0: STEPS})[0].metrics["val/loss"].value
    assert value == pytest.approx(
        plain_loss(model, settings.get("val", PAIRS), settings).item(), rel=1e-4
    )


def simulate_all_reduce(settings, optimizer):
    cluster = SimulatedCluster(
        SimulationConfig(
            workload=make_workload(**settings),
            rule=by_name("allreduce"),
            samples=STEPS * BATCH,
            workers=2,
            local_batch=BATCH // 2,
            lease_steps=1,
            optimizer=optimizer,
            seed=3,
        )
    )
    run_cluster(cluster)
    return cluster


def check_simulation(settings, config, **plain):
    cluster, model = simulate_all_reduce(settings, config), train_plain(settings, 3, **plain)
    trained = parameters_to_vector(p for p in model.parameters() if p.requires_grad)
    torch.testing.assert_close(cluster.x, trained.expand(2, -1))
    loss = pytest.approx(plain_loss(model, settings.get("val", PAIRS), settings).item(), rel=1e-4)
    assert cluster.judge.metrics(cluster.x[0], {}, "val")["loss"] == loss
    assert cluster.judge.loss(cluster.x[0], {}) == loss


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_workload_kinds(kind):
    check_trial(make_task(make_workload(**KINDS[kind])), KINDS[kind])
    check_simulation(KINDS[kind], OptimizerConfig(kind="sgd", lr=LR))


@pytest.mark.parametrize(("name", "options", "optimizer"), OPTIMIZERS)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_torch_optimizers(name, options, optimizer):
    check_trial(make_task(make_workload(), name, **options), {}, optimizer=optimizer)
    check_simulation({}, OptimizerConfig(kind=name, lr=LR, options=options), optimizer=optimizer)


def test_clipping():
    plain = {"clip": 0.1, "optimizer": torch.optim.AdamW}
    check_trial(make_task(make_workload(), "adamw", clip=0.1), {}, **plain)
    check_simulation({}, OptimizerConfig(kind="adamw", lr=LR, weight_decay=0.01, clip=0.1), **plain)


@pytest.mark.parametrize(
    ("schedule", "fixed", "factors"),
    [("cosine", {"decay_steps": 3}, [1, 0.75, 0.25, 0, 0, 0, 0]), ("constant", {}, [1] * 7)],
)
def test_warm_up_and_decay(schedule, fixed, factors):
    task = make_task(make_workload(), schedule=schedule, warmup_steps=2, **fixed)
    check_trial(task, {}, factor=[0, 0.5, *factors].__getitem__)


def test_tuned_parameters_reach_the_model_and_loss_but_not_the_metrics():
    task = make_task(make_workload(), width=7.0, gain=2.0, label_smoothing=0.2)
    loss = partial(functional.cross_entropy, label_smoothing=0.2)
    check_trial(task, {"model": partial(Net, 7, 2.0)}, loss=loss)
    assert autotune(task).candidate.engine == "pool"


def make_study(task, metric="val/loss", **changes):
    settings = {"budget": Budget(feasible=2, draws=4, steps=100, kappa=1.0), "repeats": 1} | changes
    return StudySpec(
        name="s",
        workload=task.workload,
        curves={"c": task.curve},
        global_batches=(BATCH,),
        goals=(Goal(metric=metric, value=0.55),),
        **settings,
    )


def test_misspelled_parameter_and_excessive_sizes_are_refused():
    task = make_task(make_workload(), dropuot=0.1)
    with pytest.raises(UsageError, match=r"curves\.c.*'dropuot'.*dropout"):
        _ = make_study(task).resolved
    with pytest.raises(UsageError, match="at most 100,000 searches"):
        make_study(task, repeats=10**9)
    with pytest.raises(UsageError, match="at most 100,000"):
        Budget(feasible=10**9, draws=10**9, steps=1)


@pytest.mark.slow
@pytest.mark.release_check
def test_study_of_a_dataset_that_cannot_fit_in_memory(tmp_path):
    spec = make_study(make_task(make_workload(train=Augmented(10**11)), "adam", dropout=0.1))
    (row,) = read_status(run_study(spec, tmp_path, confirm_seeds=0), spec.searches())
    assert (row.done, row.reached) == (1, 1)


def test_damaged_sample_is_named():
    workload = make_workload(**TOKENS | {"train": dict(enumerate(SEQUENCES))})
    del workload.train[7]
    with pytest.raises(UsageError, match=r"Sample 7 of workload\.train raised KeyError"):
        list(workload.batches("train"))


@pytest.mark.slow
@pytest.mark.release_check
def test_whole_set_metrics_do_not_depend_on_the_batches():
    precision = pytest.importorskip("torchmetrics").AveragePrecision("multiclass", num_classes=2)
    metrics = {
        "score": precision,
        "error": SetMetric(precision, lambda o, y: (o.softmax(1), y), lambda score: 1 - score),
        "median": lambda output, y: cross_entropy(output, y).median(),
    }
    workload = make_workload(metrics=metrics, micro_batch=7)
    model = workload.build(0)
    score, median = precision(model(X).detach(), Y).item(), metrics["median"](model(X), Y).item()
    assert workload.evaluate(model) == pytest.approx(
        {"score": score, "error": 1 - score, "median": median}
    )
    assert model.training
    with pytest.raises(UsageError, match="smaller is better"):
        _ = make_study(make_task(workload), "val/score").resolved
    other = metrics | {"score": type(precision)(2, average="weighted")}
    assert (
        replace(workload).fingerprint
        == workload.fingerprint
        != replace(workload, metrics=other).fingerprint
    )


def test_streaming_evaluation_stops_early_with_a_lower_bound():
    task = make_task(make_workload(val=Augmented(900)))
    engine = EagerEngine(task)
    engine.admit(*trials_of(task, 1))
    evaluator = StreamingEvaluator(task.workload, [Goal(metric="val/loss", value=0.2)])
    value, bound = evaluator.evaluate_portion(engine, {0: 0})[0].metrics["val/loss"]
    assert (
        bound == ">="
        and 0.2 < value < evaluator.measure(engine.weights(0), "val")["val/loss"].value
    )


def test_cnn_that_flattens_with_view():
    class Viewing(nn.Sequential):
        def forward(self, x):
            return super().forward(x.view(-1, 1, 2, 2)).view(len(x), -1)

    workload = make_workload(
        model=lambda: Viewing(nn.Conv2d(1, 4, 3, padding=1), nn.Conv2d(4, 4, 3, padding=1))
    )
    model = workload.build(1)
    evaluator = TrialEvaluator(workload, [Goal(metric="val/loss", value=0.1)])
    value = evaluator.measure(model.state_dict(), "val")["val/loss"].value
    assert value == pytest.approx(token_loss(model(X), Y).item())


def test_simulation_falls_back_to_the_loop_when_vmap_fails():
    class Branching(Net):
        def forward(self, x):
            return super().forward(x if x.isfinite().all() else -x)

    check_simulation({"model": Branching}, OptimizerConfig(kind="sgd", lr=LR))


def test_simulated_dropout_follows_the_seed():
    settings = {"model": partial(Net, dropout=0.5), "train": Augmented()}
    assert torch.equal(*(simulate_all_reduce(settings, OptimizerConfig()).x for _ in range(2)))


@pytest.mark.parametrize("train", [PAIRS, Augmented()])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_paused_trials_beyond_the_budget_wait_on_disk(train, monkeypatch, tmp_path):
    alive = weakref.WeakSet()

    def model():
        alive.add(net := Net(dropout=0.3))
        return net

    task = make_task(make_workload(model=model, train=train), "adamw")

    def train_all():
        engine = EagerEngine(task)
        for trial in trials_of(task, 6):
            engine.admit(trial)
        for step in (2, 5):
            engine.advance(dict.fromkeys(range(6), step))
        gc.collect()
        return len(alive), {
            f"{n}/{k}": t for n in range(6) for k, t in engine.save(n).tensors.items()
        }

    _, expected = train_all()
    monkeypatch.setattr(eager, "RESIDENT_BYTES", 2 * eager.estimate_state_bytes(Net(), "adamw"))
    resident, tensors = train_all()
    assert resident == 2 and autotune(task, trials=6).candidate.engine == "pool"
    save_checkpoint(tmp_path, SearchCheckpoint(segment=0, facts={}, tensors=tensors))
    torch.testing.assert_close(load_checkpoint(tmp_path).tensors, expected, rtol=0, atol=0)
