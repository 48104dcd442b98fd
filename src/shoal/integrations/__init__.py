"""Adapters for frameworks that own the training loop. Each needs the extra of its name."""
