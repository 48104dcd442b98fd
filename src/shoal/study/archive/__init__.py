"""Analyze imported archives and export studies in the layout of Shallue et al. 2019."""
