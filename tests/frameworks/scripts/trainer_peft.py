import steps
import task
from peft import LoraConfig, get_peft_model
from transformers import HfArgumentParser, Trainer, TrainerCallback, TrainingArguments


class Steps(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        steps.begin(state.global_step, args.process_index)


def make_data(*arguments):
    return [{"input_ids": text, "labels": text} for text in task.make_texts(*arguments)]


parser = HfArgumentParser(TrainingArguments)
parser.set_defaults(
    output_dir="out",
    use_cpu=True,
    num_train_epochs=task.EPOCHS,
    per_device_train_batch_size=4,
    learning_rate=0.01,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=3,
    metric_for_best_model="loss",
    disable_tqdm=True,
)
(args,) = parser.parse_args_into_dataclasses()
model = get_peft_model(task.make_llama(), LoraConfig(r=4, task_type="CAUSAL_LM"))
trainer = Trainer(
    model, args, train_dataset=make_data(), eval_dataset=make_data(16, 1), callbacks=[Steps]
)
trainer.train(resume_from_checkpoint=args.resume_from_checkpoint)
trainer.save_state()
if trainer.is_world_process_zero():
    model.merge_and_unload().save_pretrained("out/final")
trainer.accelerator.end_training()
