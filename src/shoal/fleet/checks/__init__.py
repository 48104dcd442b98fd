"""Check during training that the replicas and the script's variables stay equal."""
