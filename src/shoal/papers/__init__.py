"""The three papers' experiments, with their simulator and their recipes. Only the CLI imports this."""
