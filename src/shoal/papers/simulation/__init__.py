"""Simulate a cluster in one process, with a virtual clock and modeled network links."""
