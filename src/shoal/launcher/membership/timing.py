"""A run's timeouts and report intervals, which follow the size of its fleet."""

from __future__ import annotations

import math

from shoal.distributed.elastic.timeouts import MAX_POLL_SECONDS, ElasticTimeouts, fleet_scale

MAX_REPORT_SECONDS = 8.0
# A fleet must stay smaller for this long before its timeouts shrink.
SHRINK_DELAY_SECONDS = 30.0


class FleetTiming:
    """The timeouts and the intervals of reports, which grow with the fleet.

    Attributes:
        options: The timeouts that were set for this run, by option name.
        report_triggers: The step and the sample count at which workers must report immediately.
    """

    def __init__(
        self,
        options: dict[str, float] | None = None,
        hang_seconds: float = math.inf,
        timeout_scale: int = 1,
        report_triggers: tuple[float | None, float | None] = (None, None),
    ) -> None:
        self.options: dict[str, float] = {} if options is None else options
        self.hang_seconds = hang_seconds
        self.timeout_scale = timeout_scale
        self.report_triggers = report_triggers
        self._shrink_at = 0.0

    @property
    def timeouts(self) -> ElasticTimeouts:
        """The run's timeouts at the fleet's current size."""
        return ElasticTimeouts().with_options(self.options).for_fleet(self.timeout_scale)

    @property
    def slow_poll_seconds(self) -> float:
        """The least interval between polls and reports, if ``--timeout heartbeat`` has raised it."""
        if "heartbeat" not in self.options:
            return 0.0
        return min(ElasticTimeouts().with_options(self.options).heartbeat_seconds, MAX_POLL_SECONDS)

    @property
    def report_seconds(self) -> float:
        wanted = max((self.timeout_scale**2 - 1) / 6, self.slow_poll_seconds)
        return min(wanted, self.hang_seconds / 4, MAX_REPORT_SECONDS)

    def follow(self, workers: int, now: float) -> bool:
        """Scale the timeouts for a fleet of this size, and return whether they have changed."""
        scale = fleet_scale(workers)
        if scale >= self.timeout_scale:
            self._shrink_at = now + SHRINK_DELAY_SECONDS
        if is_due := scale > self.timeout_scale or now > self._shrink_at:
            self.timeout_scale = scale
        return is_due
