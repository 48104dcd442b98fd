"""The HTML pages of studies and advice."""
