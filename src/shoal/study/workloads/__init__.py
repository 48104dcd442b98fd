"""A model with its data, loss and metrics, as studies, recipes and simulations train it."""
