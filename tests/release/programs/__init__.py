"""User programs written against release 0.1.0. Editing them invalidates the fixtures."""
