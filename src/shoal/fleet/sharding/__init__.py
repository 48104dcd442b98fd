"""The checks and the files of a model that is sharded with ``--replica-size``."""
