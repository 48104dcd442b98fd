"""The protocol between workers and the launcher. Imports no torch."""
