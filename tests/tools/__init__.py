"""Released tools, unedited, under ``shoal run --adapt`` and under torchrun."""
