"""``--adapt`` for a trainer that runs its own loop: a checkpoint at each change, and then a restart.

:mod:`.recovery` has the protocol. Each framework has a package that calls it from the trainer's hooks.
"""
