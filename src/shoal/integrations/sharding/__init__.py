"""Adapters under ``shoal run --replica-size K``: shard a framework's model, and save it whole."""
