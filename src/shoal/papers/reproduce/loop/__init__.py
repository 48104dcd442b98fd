"""Test the loop of measuring, advising and training."""
