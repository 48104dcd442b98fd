"""Watch the modules, optimizers and tensors that the script has not registered."""
