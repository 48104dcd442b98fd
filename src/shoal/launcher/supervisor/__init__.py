"""The process that supervises a run, and its HTTP endpoint."""
