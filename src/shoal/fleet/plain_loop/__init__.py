"""Train with a loop that was written for plain PyTorch."""
