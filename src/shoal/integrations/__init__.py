"""What a script imports to use shoal with a framework. Each module needs the extra of its name."""
