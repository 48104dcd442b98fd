"""Modules that a pickled model can name for its layers, and that ``torch.load`` then imports."""
