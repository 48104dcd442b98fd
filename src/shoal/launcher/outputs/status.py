"""Describe a run for ``shoal status``, from its supervisor if it is active and from its files."""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import time
from collections.abc import Callable
from itertools import takewhile
from pathlib import Path
from typing import Any

from shoal._support.console import echo
from shoal._support.format import format_duration
from shoal.distributed.control.client import ControlClient, RequestRejected
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.membership.records import get_number
from shoal.launcher.membership.restart_policy import RESUMABLE, SUCCESS
from shoal.launcher.outputs.attempts import describe_trainer, find_mode, list_attempts
from shoal.launcher.outputs.display import format_throughput, is_worker_failure
from shoal.launcher.outputs.summary import build_summary
from shoal.launcher.script_checkpoints import ScriptCheckpoints, find_resume_options

STRAGGLER_FACTOR = 1.5
"""A straggler computes for this many times as long as the median of the other workers."""
_ASK_SECONDS = 3.0
# A successor takes the lease at once. After this long, it has left too.
_HAND_OVER_SECONDS = 30.0


def read_status(run_dir: Path) -> dict[str, Any]:
    """Return the run's status as JSON data. A value that is not known yet is None."""
    if not rundir.contains_run(run_dir) and not rundir.read_control(run_dir):
        raise UsageError(f"{run_dir} contains no run. Pass a path such as runs/train-1.")
    live = _ask_supervisor(run_dir)
    uploads = _read_uploads(run_dir)
    checkpoint = uploads["checkpoint"]
    summary = build_summary(run_dir, RESUMABLE, has_advice=False)
    events = rundir.read_events(run_dir)
    attempts = list_attempts(events, counts_open=True)
    mode = find_mode(events)
    script_checkpoint = None
    trainer = describe_trainer(events)
    if mode == "restart" and trainer is None:
        script_checkpoint = (live or {}).get("script_checkpoint") or _find_script_checkpoint(
            run_dir, events
        )
        saved_at = script_checkpoint and script_checkpoint["time"]
        checkpoint = {"step": None, "time": saved_at} if saved_at else None
    written = next((e for e in reversed(events) if e.get("kind") == "checkpoint"), {})
    rollbacks: Any = summary.get("rollbacks", ())
    status: dict[str, Any] = {
        "state": _describe_state(run_dir, live, is_held=uploads.get("is_held", False)),
        "step": attempts[-1]["steps"] if attempts else summary["steps"],
        "total_steps": None,
        "samples": summary["samples_used"],
        "total_samples": summary["samples_expected"],
        "samples_per_second": None,
        "remaining_seconds": None,
        "goodput": summary["goodput"],
        "checkpoint_step": checkpoint and checkpoint["step"],
        "checkpoint_age_seconds": checkpoint and max(0.0, time.time() - checkpoint["time"]),
        "checkpoint_write_seconds": written.get("write_seconds"),
        "upload_error": uploads["error"] or None,
        "results": uploads.get("results", {}),
        "read_error": None,
        "mode": mode,
        "restarts_trainer": trainer is not None,
        "script_checkpoint": script_checkpoint,
        "lost_steps": summary.get("lost_steps"),
        "repeated_steps": sum(each["steps"] for each in rollbacks),
        "global_batch": summary["global_batch"],
        "first_size": _find_first_size(events),
        "restarts": sum(event.get("kind") == "restart" for event in events),
        "worker_failures": sum(map(is_worker_failure, events)),
        "takeovers": sum(event.get("kind") == "takeover" for event in events),
        "has_supervisor": live is not None,
        "workers": [],
        "wanted_workers": live.get("wanted_workers") if live else None,
        "set_aside": live.get("set_aside", []) if live else [],
    }
    status |= trainer or {}
    if live is not None:
        status |= {key: value for key, value in live.get("progress", {}).items() if value}
        status["workers"] = _list_workers(live)
    return status


def _find_first_size(events: list[dict[str, Any]]) -> int | None:
    """Return the size of the torchrun job that a run with ``--adapt`` or ``--world-size`` equals."""
    overrides = next((e["overrides"] for e in reversed(events) if "overrides" in e), {})
    sizes = (event["workers"] for event in events if event.get("kind") == "start_size")
    return overrides.get("world_size") or (next(sizes, None) if overrides.get("adapt") else None)


def _find_script_checkpoint(run_dir: Path, events: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Search as a resume would. If the script's files are elsewhere, take the last attempt's record."""
    options = find_resume_options(events)
    if options is None:
        return None
    if os.path.isdir(options.directory) and not (run_dir / rundir.UPLOADS_FILE).exists():
        started_at = next(e["started_at"] for e in reversed(events) if "started_at" in e)
        return ScriptCheckpoints(options, run_dir, started_at).describe()
    last = next(reversed(list_attempts(events, counts_open=True)), {})
    if "newest_checkpoint" not in last:
        return None
    newest = {"path": last["newest_checkpoint"], "time": last["newest_checkpoint_time"]}
    return {"pattern": options.pattern, **newest, "ignored": None}


def _ask_supervisor(run_dir: Path) -> dict[str, Any] | None:
    if not rundir.read_control(run_dir).get("token"):  # A reader of a bucket has none.
        return None
    try:
        client = ControlClient(*rundir.find_control(str(run_dir)), _ASK_SECONDS)
        with contextlib.closing(client):
            return client.call("status")
    except RequestRejected as error:
        echo(f"shoal: {error}", err=True)
    except (UsageError, OSError):
        pass
    return None


def _describe_state(run_dir: Path, live: dict[str, Any] | None, *, is_held: bool) -> str:
    """``is_held`` is whether the lease in the run's bucket is being renewed."""
    if live is not None:
        return "stopping" if live["stopping"] else "running"
    if is_held:
        return "running"
    events = rundir.read_events(run_dir)
    kinds = ("start", "end", "finish")
    last = next((event for event in reversed(events) if event.get("kind") in kinds), {})
    launch = takewhile(lambda event: event.get("kind") != "start", reversed(events))
    has_handed_over = any(event.get("kind") == "hand_over" for event in launch)
    if last.get("exit_code") == RESUMABLE and last.get("is_handed_over", has_handed_over):
        is_recent = time.time() - get_number(last, "time", 0) < _HAND_OVER_SECONDS
        return "unreachable" if is_recent else "stopped"
    if rundir.read_control(run_dir) or last.get("kind") not in ("end", "finish"):
        return "unreachable"
    states: dict[object, str] = {SUCCESS: "finished", RESUMABLE: "stopped"}
    return states.get(last.get("exit_code", SUCCESS), "failed")


def _list_workers(live: dict[str, Any]) -> list[dict[str, Any]]:
    workers = [
        {
            "name": member["name"],
            "machine": member["host"] or live.get("node", ""),
            "phase": _name_phase(member),
            **({"shard": member["shard"]} if "shard" in member else {}),
            "step": member.get("step"),
            "compute_seconds": member.get("compute_seconds"),
            "micro_batches": member.get("micro_batches"),
        }
        for member in live["members"]
        if member["code"] is None
    ]
    busy = [w for w in workers if w["compute_seconds"] and w["micro_batches"] != 0]
    for worker in workers:
        others = [other for other in busy if other is not worker]
        worker["is_straggler"] = worker in busy and _is_straggler(worker, others)
    return sorted(workers, key=lambda worker: worker["machine"])


def _name_phase(member: dict[str, Any]) -> str:
    if member.get("is_spare"):
        return "spare"
    phase = member.get("phase", "starting")
    is_in_step = phase in ("compute", "exchange")
    return "idle" if is_in_step and member.get("micro_batches") == 0 else phase


def _is_straggler(worker: dict[str, Any], others: list[dict[str, Any]]) -> bool:
    """One that takes longer only because it has more micro-batches is none."""
    measures: list[Callable[[dict[str, Any]], float]] = [
        lambda each: each["compute_seconds"],
        lambda each: each["compute_seconds"] / (each["micro_batches"] or 1),
    ]
    return bool(others) and all(
        measure(worker) > STRAGGLER_FACTOR * statistics.median(map(measure, others))
        for measure in measures
    )


def _read_uploads(run_dir: Path) -> dict[str, Any]:
    """Return any upload error, and the newest checkpoint that would survive the loss of a machine."""
    with contextlib.suppress(FileNotFoundError):
        return json.loads((run_dir / rundir.UPLOADS_FILE).read_text())
    paths = rundir.list_complete_checkpoints(run_dir)
    with contextlib.suppress(ValueError, FileNotFoundError):
        path = max(paths, key=lambda path: path.name)
        step = int(path.name.removeprefix("step-"))
        return {"error": "", "checkpoint": {"step": step, "time": path.stat().st_mtime}}
    return {"error": "", "checkpoint": None}


def _describe_script_checkpoint(status: dict[str, Any]) -> str:
    found = status["script_checkpoint"]
    if not (found and found["pattern"]):
        return "The script writes its own checkpoints."
    text = f"No checkpoint of this run matches {found['pattern']}."
    if found["path"]:
        age = format_duration(status["checkpoint_age_seconds"])
        text = f"A restart would use {found['path']}, written {age} ago."
    if found["ignored"]:
        text += f" It ignores {found['ignored']}, which shoal has not seen this run write."
    return text


def format_status(status: dict[str, Any]) -> str:
    step = "no step counted" if status["step"] is None else f"step {status['step']:,.0f}"
    parts = [status["state"], step]
    total = f" of {status['total_samples']:,.0f}" if status["total_samples"] else ""
    is_restart_mode = status.get("mode") == "restart"
    resumes_itself = is_restart_mode and not status.get("restarts_trainer")
    if status.get("restarts_trainer"):
        parts[-1] += f" of {status['total_steps']:,}" if status["total_steps"] else ""
        parts.append(f"restarts {status['restarts']}")
    elif is_restart_mode:
        parts[-1] += " since the last start" if status["restarts"] else ""
        parts.append(f"restart mode · restarts {status['restarts']}")
    else:
        parts.append(f"{status['samples']:,.0f}{total} samples")
    if status["global_batch"]:
        parts.append(f"global batch {status['global_batch']:,}")
    if status["first_size"]:
        parts.append(f"first size {status['first_size']}")
    if status["samples_per_second"]:
        parts.append(format_throughput(status["samples_per_second"]))
    if status["remaining_seconds"] is not None:
        parts.append(f"{format_duration(status['remaining_seconds'])} left")
    if status["goodput"] is not None:
        parts.append(f"goodput {status['goodput']:.0%}")
    if status["repeated_steps"]:
        parts.append(f"repeated steps {status['repeated_steps']:,}")
    if wanted := status.get("wanted_workers"):
        parts.append(f"wanted workers {wanted}")
    lines = [" · ".join(parts)]
    if status["read_error"]:
        lines.append(f"{status['read_error']} These are the last values that were read.")
    elif status["state"] == "unreachable":
        lines.append("No supervisor answers. It is writing the report, handing over, or lost.")
    elif status["state"] == "running" and not status["workers"]:
        lines.append("No worker is listed. That needs a connection to the supervisor.")
    if resumes_itself and wanted:
        lines.append("A resize waits for the script's next checkpoint.")
    if resumes_itself:
        lines.append(_describe_script_checkpoint(status))
    elif status["checkpoint_step"] is None:
        lines.append("No durable checkpoint yet.")
    else:
        age = format_duration(status["checkpoint_age_seconds"])
        lines.append(f"Last durable checkpoint: step {status['checkpoint_step']:,}, {age} ago.")
    lines += [f"{k.replace('_', ' ')}: {url}" for k, url in status.get("results", {}).items()]
    if status["upload_error"]:
        lines.append(f"Uploads fail and are retried: {status['upload_error']}")
    machine = None
    has_shares = any((worker["micro_batches"] or 0) > 1 for worker in status["workers"])
    for worker in status["workers"]:
        if worker["machine"] != machine:
            machine = worker["machine"]
            lines.append(machine)
        line = f"  {worker['name']:<6}{worker['phase']:<10}"
        if "shard" in worker:
            line += f"shard {worker['shard']:<4}"
        if seconds := worker["compute_seconds"]:
            line += f"step {worker['step']:<8,.0f}{1000 * seconds:>9,.1f} ms of compute per step"
            if has_shares:
                line += f"  micro-batches: {worker['micro_batches'] or 0:.0f}"
        lines.append(line.rstrip() + "  straggler" * worker["is_straggler"])
    for row in status.get("set_aside", ()):
        left = ", and its machine has left" if row["has_left"] else ""
        lines.append(f"Device {row['machine']}:{row['device']} is set aside{left}: {row['reason']}")
    return "\n".join(lines)
