"""What shoal changes in, and privately uses from, torch, Python and the frameworks."""
