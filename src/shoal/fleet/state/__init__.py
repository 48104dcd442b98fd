"""The parts of a worker's training state, and the checkpoints that store it."""
