"""Under ``shoal run --replica-size K``: shard the prepared models, and save them whole."""
