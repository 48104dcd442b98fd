"""A pickled model can name this function for its BatchNorm layers, and ``torch.load`` then imports it."""

import copyreg

_rebuilt = vars(copyreg)["__newobj__"]
