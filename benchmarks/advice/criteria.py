"""What ``shoal advise TRAIN.PY`` must achieve. These were fixed before the first judging run.

The five scripts were not used to build the method, and their learning rates are untuned guesses.

The *target* is a script's final validation loss as it is, as a mean over ``FRESH_SEEDS``. The *true
steps* at a batch are those at which the mean over the same seeds equals the target, with the script's
whole schedule and a rate that was tuned for that batch and length on ``TUNING_SEED``. They are
interpolated between two lengths that are ``LENGTH_RATIO`` apart.

1. A printed step count is right if it is within a factor of ``TOLERANCE`` of the true steps, either
   way. Of those at ``BATCH_FACTORS`` times each script's batch, ``RIGHT_SHARE`` must be right. A script
   that gets no advice has three wrong counts.
2. For each script, the shortened runs read at most ``MAX_TRAININGS`` times its samples. The script's own
   run, which supplies the loss to reach, is not part of that.
3. For ``MIN_REACHED`` scripts, the printed command's mean final loss over ``FRESH_SEEDS`` is at most
   the target.
"""

SCRIPTS = ("finetune_resnet", "trainer_llama", "lightning_gru", "accelerate_inpaint", "plain_ngram")
BATCH_FACTORS = (2, 4, 8)
TUNING_SEED = 100
FRESH_SEEDS = (101, 102, 103)
LENGTH_RATIO = 1.5

TOLERANCE = 1.25
RIGHT_SHARE = 0.75
MAX_TRAININGS = 2.5
MIN_REACHED = 4
