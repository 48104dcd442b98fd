"""Which workers belong to a run, and when one is restarted. Starts no process."""
