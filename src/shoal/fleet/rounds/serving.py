"""Released import path. The code is in :mod:`shoal.fleet.rounds.output_model`."""

from shoal.fleet.rounds.output_model import Which

__all__ = ["Which"]
