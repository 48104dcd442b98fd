"""Training recipes: a workload and its training settings, as data."""
