"""Read the running script's variables and source."""
