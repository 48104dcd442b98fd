"""Scripts for real frameworks, through failures, stops and resizes. See `make test-frameworks`."""
