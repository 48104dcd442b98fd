"""Check and time shoal on this machine's GPUs. ``command.py`` lists the parts and their rows."""
