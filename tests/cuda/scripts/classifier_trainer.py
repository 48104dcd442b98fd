import steps
import task
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments


class Classifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = task.make_classifier()

    def forward(self, inputs, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.layers(inputs), labels)}


class Steps(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        steps.begin(state.global_step, args.process_index)


args = TrainingArguments(
    "out",
    num_train_epochs=task.EPOCHS,
    per_device_train_batch_size=task.GLOBAL_BATCH // 2,
    max_grad_norm=0.5,
    save_steps=32,
    save_total_limit=1,
    report_to=[],
    disable_tqdm=True,
)
model = Classifier().to(args.device)
points = [{"inputs": x, "labels": y} for x, y in task.make_points()]
optimizers = task.make_optimizer(model), None
trainer = Trainer(model, args, train_dataset=points, optimizers=optimizers, callbacks=[Steps])
trainer.train()
if trainer.is_world_process_zero():
    task.save_weights(model.state_dict())
trainer.accelerator.end_training()
