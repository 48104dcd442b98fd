"""The checks behind ``shoal doctor``."""
