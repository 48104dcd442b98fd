"""A Trainer script that knows nothing of shoal."""

import task
import transformers


class LogSteps(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, lr_scheduler, **_):
        task.log_step(model, state.global_step, lr_scheduler.get_last_lr()[0])


parser = transformers.HfArgumentParser(transformers.TrainingArguments)
parser.set_defaults(
    use_cpu=True, num_train_epochs=task.EPOCHS, learning_rate=0.02, disable_tqdm=True
)
(args,) = parser.parse_args_into_dataclasses()
transformers.set_seed(args.seed)
model = task.Model()
trainer = transformers.Trainer(model, args, train_dataset=task.make_data(), callbacks=[LogSteps])
trainer.train(resume_from_checkpoint=args.resume_from_checkpoint)
if trainer.is_world_process_zero():
    task.save_result(model)
trainer.accelerator.end_training()
