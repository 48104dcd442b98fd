"""Run directories in an object store: each launcher works on its own disk and shares a bucket."""
