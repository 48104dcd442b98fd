"""``shoal check``: run a script's first steps in several ways, and compare the results."""
