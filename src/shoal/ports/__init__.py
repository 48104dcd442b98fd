"""Ports of a framework's loop to a fleet. Those of plain PyTorch are in :mod:`shoal.fleet`."""
