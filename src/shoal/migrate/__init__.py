"""Continue the runs of trainers that shoal 0.8 and earlier releases have stored.

Their checkpoints are a fleet's. Much of that is stored as a difference from what the script's set-up makes,
such as a frozen weight or a scheduler's functions. So a training begins as at its first start, and then gets
the stored state. It counts as the training's own changes, and so reaches the next checkpoint.

Invariant: nothing here changes a stored checkpoint. Until the training has one of its own, every start
migrates again.
"""
