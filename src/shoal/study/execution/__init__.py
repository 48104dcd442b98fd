"""Run the searches of a study in cooperating processes."""
