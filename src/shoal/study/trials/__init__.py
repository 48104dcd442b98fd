"""Value types for goals, trials, search spaces and measurements."""
