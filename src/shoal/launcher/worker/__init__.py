"""The programs that a launcher starts, and how it starts them."""
