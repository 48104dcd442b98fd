"""User programs written against a release. Editing them invalidates the fixtures."""
