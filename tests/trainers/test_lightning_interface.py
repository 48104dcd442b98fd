"""A script finds Lightning's objects and its own process as it would under torchrun."""

import copy
import functools
import textwrap
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from shoal.trainers.training import wrap

LIBRARIES = ["lightning.pytorch"]
SET_UP = """
import torch
from lightning import pytorch as pl

class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

def create_trainer(**options):
    return pl.Trainer(
        accelerator="cpu", strategy="ddp", devices=2, max_epochs=1, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, **options,
    )

loader = torch.utils.data.DataLoader(torch.ones(8, 2), batch_size=2)
"""


@pytest.fixture
def run_script(run, tmp_path):
    def run_script(text):
        script = tmp_path / "train.py"
        script.write_text(SET_UP + textwrap.dedent(text))
        run("job", "--adapt", "lightning", "--workers", "2", "--max-restarts", "0", str(script))

    return run_script


def test_a_wrapped_method_has_the_present_attributes_of_the_original():
    owner = SimpleNamespace(double=functools.cache(lambda number: 2 * number))
    with ExitStack() as stack:
        wrap(stack, owner, "double", functools.partial(lambda add, f, x: add + f(x), 1))
        assert owner.double(3) == 7
        assert owner.double.cache_info().misses == 1
        assert copy.copy(owner.double)(4) == 9
        assert not hasattr(owner.double, "unknown")


@pytest.mark.processes
@pytest.mark.release_check
def test_a_hook_reads_the_counter_that_the_script_has_put_around_a_method(run_script):
    run_script("""
        class Counter:
            def __init__(self, function):
                self.function, self.calls = function, 0

            def __call__(self, *args, **kwargs):
                self.calls += 1
                return self.function(*args, **kwargs)

        class Check(pl.Callback):
            def on_train_end(self, trainer, module):
                assert trainer.strategy.backward.calls == 2

        trainer = create_trainer(callbacks=[Check()])
        trainer.strategy.backward = Counter(trainer.strategy.backward)
        trainer.fit(Module(), loader)
    """)


@pytest.mark.processes
@pytest.mark.release_check
def test_no_thread_outlasts_fit_even_if_the_loaders_processes_do(run_script):
    run_script("""
        import threading

        loader = torch.utils.data.DataLoader(
            loader.dataset, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
        )
        trainer = create_trainer()
        trainer.fit(Module(), loader)
        assert "shoal-stop" not in [thread.name for thread in threading.enumerate()]
    """)


@pytest.mark.processes
@pytest.mark.release_check
def test_shoals_checkpoints_do_not_pass_the_scripts_replacement_of_torch_save(run_script, tmp_path):
    run_script("""
        saved = []
        torch.save = lambda *args, **kwargs: saved.append(args)
        create_trainer().fit(Module(), loader)
        assert not saved
    """)
    assert list(tmp_path.glob("job/runs/*/checkpoints/*/*optimizers-0.pt"))
