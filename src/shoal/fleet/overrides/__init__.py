"""Settings from outside the script that act during training: advice and the launcher's options."""
