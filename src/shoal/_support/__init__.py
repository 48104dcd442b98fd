"""Internal helpers shared by all packages."""
