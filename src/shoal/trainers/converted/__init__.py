"""Give a trainer a *converted* state, which :mod:`shoal.migrate.trainers` has made from a fleet's checkpoint.

Much of such a state is a difference from what the script's set-up makes, such as a frozen weight or a
scheduler's functions. So a training begins as at its first start, and then gets the state. It counts as the
training's own changes, and so reaches the next checkpoint. Each framework's ``converted.py`` does that.

Invariant: nothing here changes a stored checkpoint. Until the training has one of its own, every start
converts it again.
"""
