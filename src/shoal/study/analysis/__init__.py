"""Compute the results of a study from its stored measurements."""
