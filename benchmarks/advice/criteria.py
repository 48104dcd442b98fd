"""What ``shoal advise TRAIN.PY`` must achieve. These and its margins were fixed before the judging run.

The eight scripts were not used to build the method or to choose its margins, and their learning rates are
untuned guesses. The advice is asked with ``OPTIONS``, which make communication negligible.

All losses are final validation losses, as means over ``FRESH_SEEDS``. The *target* is the script's own.

1. For ``MIN_REACHED`` scripts, the printed command's loss is at most the target. A script without advice
   fails. Advice to keep the script as it is passes without a run, and is also counted by itself.
2. No advice costs more trainings than it announced, the script's own included.

A command runs on one worker, which accumulates the same global batch. Those of ``ON_TWO_WORKERS`` run on
two if they ask for several, because the script's rate depends on the world size.

A run's *cost* is the steps that it trained times their samples, which is proportional to its time times its
worker-hours. A command *beats* the script if it reaches the target at a lower cost. That is only reported.

The baseline guesses that the critical batch is ``GUESS`` times the script's, and trains nothing. Its
command has that batch, the square root of ``GUESS`` as its rate factor, and ``GUESS_MARGIN`` times the
steps that it predicts.
"""

SCRIPTS = (
    "plain_spirals",
    "plain_cloze",
    "plain_kinematics",
    "plain_counts",
    "ddp_gated",
    "accelerate_autoencoder",
    "accelerate_attention",
    "lightning_patches",
)
ON_TWO_WORKERS = ("ddp_gated",)
OPTIONS = ("--step-seconds=1", "--link=100gbe")
FRESH_SEEDS = (301, 302, 303)

MIN_REACHED = 7

GUESS = 4
GUESS_MARGIN = 1.45
