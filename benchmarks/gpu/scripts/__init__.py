"""The programs that the rows launch."""
