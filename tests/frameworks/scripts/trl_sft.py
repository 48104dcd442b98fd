"""Like TRL's own scripts, it imports inside ``main``, and parses its arguments in between."""

import os
import sys

if "trl.trainer.sft_trainer" in sys.modules:
    os.mkdir(f"control/preloaded-{os.getpid()}")


def main():
    from trl import SFTConfig, TrlParser

    parser = TrlParser(SFTConfig)
    parser.set_defaults(
        output_dir="out",
        use_cpu=True,
        bf16=False,
        num_train_epochs=6,
        per_device_train_batch_size=4,
        learning_rate=0.001,
        save_steps=4,
        save_total_limit=2,
        disable_tqdm=True,
    )
    (args,) = parser.parse_args_and_config()

    import steps
    import task
    from datasets import Dataset
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast, TrainerCallback
    from trl import SFTTrainer

    class Steps(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            steps.begin(state.global_step, args.process_index)

    words = Tokenizer(models.WordLevel({str(word): word for word in range(task.WORDS)}, "0"))
    texts = [text[: 5 + index % 4] for index, text in enumerate(task.make_texts())]
    trainer = SFTTrainer(
        task.make_llama(),
        args,
        train_dataset=Dataset.from_dict({"input_ids": texts}),
        processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0"),
        callbacks=[Steps],
    )
    trainer.train(resume_from_checkpoint=args.resume_from_checkpoint)
    trainer.save_model("out/final")
    trainer.accelerator.end_training()
    steps.wait_for_gloo()


if __name__ == "__main__":
    main()
