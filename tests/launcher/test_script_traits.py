"""What a worker in restart mode tells the supervisor about its script."""

import signal
import sys

import pytest
import torch

from shoal.launcher.worker import script_traits
from shoal.launcher.worker.length_groups import keep_length_groups
from shoal.launcher.worker.script_link import ScriptLink


@pytest.fixture
def set_handler():
    previous = signal.getsignal(signal.SIGTERM)
    yield lambda handler: signal.signal(signal.SIGTERM, handler)
    signal.signal(signal.SIGTERM, previous)


@pytest.mark.parametrize(
    ("handler", "may_save"), [(signal.SIG_DFL, False), (signal.SIG_IGN, False), (print, True)]
)
def test_only_a_handler_can_save_on_sigterm(set_handler, handler, may_save):
    set_handler(handler)
    assert script_traits.handles_sigterm() is may_save


@pytest.mark.slow
def test_lightnings_own_handler_does_not_save(set_handler):
    lightning = pytest.importorskip("lightning")
    set_handler(signal.SIG_DFL)
    lightning.Trainer(accelerator="cpu", logger=False)._signal_connector.register_signal_handlers()
    assert callable(signal.getsignal(signal.SIGTERM)) and not script_traits.handles_sigterm()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("factor", "options", "counts_workers"),
    [
        (lambda step: min(1.0, step / 100), {}, True),
        ([1.0, 1.0, 0.5].__getitem__, {}, True),
        (None, {}, True),
        (lambda _: 1.0, {}, False),
        (None, {"split_batches": True}, False),
        (None, {"step_with_optimizer": False}, False),
    ],
)
def test_a_schedule_that_accelerate_steps_once_per_worker_is_noticed(
    factor, options, counts_workers, monkeypatch
):
    module = pytest.importorskip("accelerate.scheduler")
    monkeypatch.setattr(module, "AcceleratorState", lambda: type("", (), {"num_processes": 1}))
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1)
    schedulers = torch.optim.lr_scheduler
    inner = schedulers.LambdaLR(optimizer, factor) if factor else schedulers.StepLR(optimizer, 5)
    optimizer.step()
    original = module.AcceleratedScheduler.step
    found = []
    script_traits.watch_accelerate_scheduler(module, lambda: found.append(True))
    module.AcceleratedScheduler(inner, [], **options).step()
    assert bool(found) is counts_workers
    assert inner.last_epoch == 1 and module.AcceleratedScheduler.step is original


@pytest.mark.slow
def test_length_groups_keep_their_order_at_another_accumulation(tmp_path):
    module = pytest.importorskip("transformers.trainer")
    data = [{"input_ids": [n] * (1 + n * 37 % 101)} for n in range(1600)]

    def list_order(accumulation):
        arguments = module.TrainingArguments(
            tmp_path,
            per_device_train_batch_size=4,
            gradient_accumulation_steps=accumulation,
            train_sampling_strategy="group_by_length",
            use_cpu=True,
        )
        trainer = module.Trainer(torch.nn.Linear(1, 1), arguments, train_dataset=data)
        return list(trainer._get_train_sampler())

    first = list_order(1)
    assert list_order(2) != first
    undo = keep_length_groups(module, first_accumulation=1, accumulation=2)
    try:
        assert list_order(2) == first
    finally:
        undo()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")
def test_a_compiled_step_is_noticed_without_compiling_again():
    import torch._dynamo.testing

    link = ScriptLink()
    link._count_steps(sys.modules["torch.optim.optimizer"])
    weight = torch.zeros(1, requires_grad=True)
    weight.grad = torch.ones(1)
    optimizer = torch.optim.SGD([weight], 0.1)
    backend = torch._dynamo.testing.CompileCounter()
    step = torch.compile(lambda: optimizer.step(), backend=backend)
    try:
        step()
        compiled = backend.frame_count
        step()
        step()
    finally:
        link._stop_counting()
    assert link._has_compiled_steps and backend.frame_count == compiled
