"""What a run shows and writes: the console, events, the summary and the status."""
