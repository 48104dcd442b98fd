"""Record a worker's settings, metrics and events."""
