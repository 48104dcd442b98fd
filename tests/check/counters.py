"""A module of ``state_script.py`` with a global that training changes."""

updates = 0
