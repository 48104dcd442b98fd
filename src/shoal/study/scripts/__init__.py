"""Train a user's own script as the trials of a study or the branches of a probe."""
