"""Turn a study into a worker count, optimizer settings and a predicted time to the goal."""
