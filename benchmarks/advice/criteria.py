"""What ``shoal advise TRAIN.PY`` must achieve. These were fixed before the first judging run.

The six scripts were not used to build the method, and their learning rates are untuned guesses. The
first three have batches of 2 or 4, meant to be far below their critical batch. The advice is asked with
``OPTIONS``, which make communication negligible.

The *target* is a script's final validation loss as it is, as a mean over ``FRESH_SEEDS``. The *true
steps* at a batch are those at which the mean over the same seeds equals the target, with the script's
whole schedule and a rate that was tuned for that batch and length on ``TUNING_SEED``. They are
interpolated between two lengths that are ``LENGTH_RATIO`` apart. The *best constant batch* has the lowest
true steps times samples. Its search doubles and halves the batch until both neighbors are worse.

1. A printed step count is right if it is within a factor of ``TOLERANCE`` of the true steps, either
   way. Of those at ``BATCH_FACTORS`` times each script's batch, ``RIGHT_SHARE`` must be right. A count
   that is not printed is wrong, unless it is beyond both ``REQUIRED_FACTOR`` and the best constant batch.
2. No advice costs more trainings than it announced, the script's own included.
3. For ``MIN_REACHED`` scripts, the printed command's mean final loss over ``FRESH_SEEDS`` is at most
   the target. It runs on one worker, which accumulates the same global batch.
4. For ``MIN_CHEAPER`` scripts, the growing batch needs at most ``GROWING_COST`` of the best constant
   batch's steps times samples. It keeps the advised batches and rate, and its steps to the target are
   interpolated as above. A script for which none is offered fails.

The baseline guesses that the critical batch is ``GUESS`` times the script's, and trains nothing. Its
command has that batch, the square root of ``GUESS`` as its rate factor, and ``GUESS_MARGIN`` times the
steps that it predicts.
"""

SCRIPTS = (
    "plain_gated",
    "accelerate_cloze",
    "plain_teacher",
    "finetune_bottleneck",
    "trainer_neox",
    "lightning_denoiser",
)
OPTIONS = ("--step-seconds=1", "--link=100gbe")
BATCH_FACTORS = (2, 4, 8, 16, 32, 64)
REQUIRED_FACTOR = 8
TUNING_SEED = 200
FRESH_SEEDS = (201, 202, 203, 204)
LENGTH_RATIO = 1.5

TOLERANCE = 1.25
RIGHT_SHARE = 0.75
MIN_REACHED = 5
GROWING_COST = 0.8
MIN_CHEAPER = 4

GUESS = 4
GUESS_MARGIN = 1.45
