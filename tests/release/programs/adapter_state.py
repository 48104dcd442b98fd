"""Train through each adapter, with state that is shared and state in which the ranks differ.

The runs are stored with this file's names for functions and classes. Do not rename them.
"""

import sys
from pathlib import Path

import torch
from common import DATA, Regression, after_step, build_optimizer, list_tensors, write_result
from state_routes import StatefulValues
from torch.utils.data import DataLoader

BATCH_POLICY = "constant:8"
QUIET = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}


class RankTotals:
    """One entry is equal on all ranks, one differs, and only rank 0 changes the third."""

    def __init__(self):
        self.state = {"steps": 0, "own": torch.zeros(1), "primary": []}

    def advance(self, step, rank):
        self.state["steps"] += 1
        self.state["own"] += step * (rank + 1)
        if rank == 0 and step % 7 == 0:
            self.state["primary"].append(step)

    def state_dict(self):
        return dict(self.state)

    def load_state_dict(self, state):
        self.state = dict(state)

    def describe(self):
        return self.state | {"own": self.state["own"].item()}


def lightning():
    import lightning.pytorch as L

    from shoal.integrations.lightning import ShoalStrategy

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Regression()
            self.values = StatefulValues(0)
            self.primary_steps = []

        def training_step(self, batch):
            return self.model(batch)

        def on_train_batch_end(self, *_):
            self.values.advance(self.global_step)
            if self.global_rank == 0 and self.global_step % 3 == 0:
                self.primary_steps.append(self.global_step)

        def on_save_checkpoint(self, checkpoint):
            checkpoint["values"] = self.values.state_dict()
            checkpoint["primary_steps"] = list(self.primary_steps)

        def on_load_checkpoint(self, checkpoint):
            self.values.load_state_dict(checkpoint["values"])
            self.primary_steps = list(checkpoint["primary_steps"])

        def configure_optimizers(self):
            optimizer = build_optimizer(self)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    class Totals(RankTotals, L.Callback):
        def on_train_batch_end(self, trainer, *_):
            self.advance(trainer.global_step, trainer.global_rank)
            after_step(trainer.global_step)

    module, totals = Module(), Totals()
    trainer = L.Trainer(max_epochs=3, strategy=ShoalStrategy(), callbacks=[totals], **QUIET)
    trainer.fit(module, DataLoader(DATA, 4, shuffle=True))
    rank = trainer.global_rank
    write_result(
        rank,
        values=module.values.describe("hook"),
        model=list_tensors(module.model),
        totals=totals.describe(),
        # Like Lightning, shoal keeps only rank 0's result of a save hook.
        primary_steps=module.primary_steps if rank == 0 else None,
        lr=trainer.optimizers[0].param_groups[0]["lr"],
    )


def lightning_manual():
    """The module steps two optimizers itself.

    The run stops when it holds no gradients, because a resume by 0.5.0 loses them.
    """
    import lightning.pytorch as L

    from shoal.integrations.lightning import ShoalStrategy

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Regression()
            self.automatic_optimization = False

        def training_step(self, batch, index):
            self.manual_backward(self.model(batch)["loss"])
            for optimizer, period in zip(self.optimizers(), (1, 4), strict=True):
                if (index + 1) % period == 0:
                    optimizer.step()
                    optimizer.zero_grad()

        def on_train_batch_end(self, *_):
            after_step(self.trainer.fit_loop.total_batch_idx + 1, stop_step=15)

        def configure_optimizers(self):
            first, _, last = self.model.layers
            return build_optimizer(first), torch.optim.Adam(last.parameters(), lr=0.02)

    module = Module()
    trainer = L.Trainer(max_epochs=3, strategy=ShoalStrategy(), **QUIET)
    trainer.fit(module, DataLoader(DATA, 4, shuffle=True))
    write_result(trainer.global_rank, model=list_tensors(module.model))


def transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_callback import ExportableState

    from shoal.integrations.transformers import elastic

    final = {}

    class Totals(TrainerCallback, ExportableState):
        def __init__(self):
            self.steps = 0
            self.own = 0

        def on_step_end(self, args, state, control, **_):
            self.steps += 1
            self.own += state.global_step * (args.process_index + 1)
            state.added = getattr(state, "added", 0) + state.global_step
            if state.global_step == state.max_steps:  # Later, 0.5.0 gives all ranks rank 0's.
                final.update(vars(self))
            after_step(state.global_step)

        def state(self):
            return {"args": {}, "attributes": {"steps": self.steps, "own": self.own}}

    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
        per_device_train_batch_size=2,
        learning_rate=0.05,
        warmup_steps=3,
        logging_steps=7,
        save_strategy="no",
    )
    data = [{"labels": row.tolist()} for row in DATA]
    trainer = Trainer(Regression(), arguments, train_dataset=data, callbacks=[Totals()])
    elastic(trainer, batch_policy=BATCH_POLICY).train()
    history = trainer.state.log_history
    write_result(
        arguments.process_index,
        model=list_tensors(trainer.model),
        totals=final,
        added=trainer.state.added,
        logged=[[row["step"], row["loss"], row["learning_rate"]] for row in history[:-1]],
    )


def accelerate(has_hooks=True):
    from shoal.integrations.accelerate import Accelerator

    options = {"batch_policy": BATCH_POLICY, "unregistered_state": "ignore"}
    accelerator = Accelerator(cpu=True, shoal=options)
    model = Regression()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
    values, totals, hooked = StatefulValues(0), RankTotals(), []
    accelerator.register_for_checkpointing(values, totals)

    def save_hook(models, weights, directory):
        torch.save(hooked, Path(directory, "hooked.pt"))

    def load_hook(models, directory):
        hooked[:] = torch.load(Path(directory, "hooked.pt"))

    if has_hooks:
        accelerator.register_save_state_pre_hook(save_hook)
        accelerator.register_load_state_pre_hook(load_hook)
    prepared, optimizer, scheduler, loader = accelerator.prepare(
        model, optimizer, scheduler, DataLoader(DATA, 2, shuffle=True)
    )
    for _ in accelerator.epochs(3):
        for batch in loader:
            with accelerator.accumulate(prepared):
                accelerator.backward(prepared(batch)["loss"])
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                step = accelerator.fleet.step_count
                values.advance(step)
                totals.advance(step, accelerator.fleet.rank)
                if has_hooks and step % 5 == 0:
                    hooked.append(step)
                after_step(step)
    write_result(
        accelerator.fleet.rank,
        values=values.describe("registered"),
        model=list_tensors(model),
        totals=totals.describe(),
        hooked=hooked,
        lr=scheduler.get_last_lr(),
    )


def accelerate_without_hooks():
    """0.5.0 refuses the hooks for a sharded model."""
    accelerate(has_hooks=False)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
