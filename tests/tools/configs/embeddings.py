"""A usual script of sentence-transformers: in-batch negatives, an evaluator and a best model."""

from datasets import load_dataset
from sentence_transformers import (
    SentenceTransformer,
    SentenceTransformerTrainer,
    SentenceTransformerTrainingArguments,
)
from sentence_transformers.sentence_transformer.evaluation import TripletEvaluator
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss


class Trainer(SentenceTransformerTrainer):
    def _save(self, *args, **kwargs):
        """transformers 5.27 calls this on every rank. They would race for the files, also under torchrun."""
        if self.args.should_save:
            super()._save(*args, **kwargs)


model = SentenceTransformer("encoder", device="cpu")
data = load_dataset("data/dpo")
test = data["test"].to_dict()
evaluator = TripletEvaluator(test["prompt"], test["chosen"], test["rejected"], name="test")
args = SentenceTransformerTrainingArguments(
    "out",
    use_cpu=True,
    num_train_epochs=4,
    per_device_train_batch_size=2,
    per_device_eval_batch_size=2,
    gradient_accumulation_steps=2,
    batch_sampler="no_duplicates",
    learning_rate=0.001,
    warmup_steps=4,
    eval_strategy="steps",
    eval_steps=8,
    save_steps=8,
    save_total_limit=2,
    load_best_model_at_end=True,
    metric_for_best_model="eval_test_cosine_accuracy",
    logging_steps=4,
    ddp_find_unused_parameters=True,  # The pooler has no gradient.
)
trainer = Trainer(
    model=model,
    args=args,
    train_dataset=data["train"],
    eval_dataset=data["test"],
    loss=MultipleNegativesRankingLoss(model),
    evaluator=evaluator,
)
trainer.train()
trainer.save_model()
trainer.end()
