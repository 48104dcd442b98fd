"""Render runs, studies and simulations as self-contained HTML pages."""

from __future__ import annotations

from pathlib import Path


def write_run_report(run_dir: Path) -> Path:
    """Write ``report.html`` into a run directory and return its path.

    The run need not be finished. An existing page is replaced atomically. The page needs no
    network, scripts or other files.

    Raises:
        UsageError: ``run_dir`` is not a run directory, or matplotlib or jinja2 is not installed.
    """
    from shoal.report.run_page import write_run_page as write

    return write(Path(run_dir))


__all__ = ["write_run_report"]
