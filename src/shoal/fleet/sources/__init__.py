"""Read a script's data by position, and check that all workers have the same."""
