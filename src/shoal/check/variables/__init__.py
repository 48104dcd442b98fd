"""The deep search for unregistered state, which only the workers of ``shoal check`` run."""
