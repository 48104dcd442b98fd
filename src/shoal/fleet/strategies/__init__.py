"""How workers synchronize: all-reduce, periodic, asynchronous or hierarchical."""
