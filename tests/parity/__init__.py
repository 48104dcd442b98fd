"""Third-party models train to the same result under shoal as in plain PyTorch and DDP."""
