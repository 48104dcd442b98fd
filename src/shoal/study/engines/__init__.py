"""Engines that train many models at once and match eager PyTorch."""
