"""The ``Accelerator`` of :mod:`shoal.integrations.accelerate`, and what connects it to a fleet."""
