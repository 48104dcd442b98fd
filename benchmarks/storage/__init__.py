"""Storage benchmarks. This file imports nothing, because imports would count in ``archive_memory``."""
