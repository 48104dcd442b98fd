"""Evaluate across workers, and log the results."""
