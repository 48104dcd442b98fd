"""Estimate the cost of a study and check its design before it runs."""
