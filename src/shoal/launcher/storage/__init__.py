"""Where a run is stored, a directory or a bucket, and the lease that chooses its supervisor."""
