"""Let ``--auto-resume`` continue or join only the run of the same command.

Nobody reads its warnings, so another experiment in the same run directory would end with the first one's
model. Credentials are left out of the comparison, and so are the options that say where and on how many
workers the run trains.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from shoal._support.masking import mask_secrets
from shoal.errors import UsageError
from shoal.frameworks.command import RunCommand
from shoal.launcher.membership.exit_decision import HOW_TO_RESUME
from shoal.launcher.rundir import shows_training

# A resume refuses another --adapt or --world-size by itself.
_TRAINING_OPTIONS = frozenset(
    {"--seed", "--lr-factor", "--max-steps", "--schedule", "--advice", "--sync", "--scaling"}
    | {"--global-batch", "--batch-growth", "--batch-policy"}
)

Description = Mapping[str, Any]


def describe_command(command: RunCommand, script: Path) -> dict[str, Any]:
    """Return what identifies the experiment, as JSON data. Each ``start`` event stores it."""
    arguments = command.program[2:] if "-m" in command.program[:1] else command.program[1:]
    options = ("=".join(words).partition("=") for words in command.options)
    files = {name: _hash_file(Path(name)) for name in _list_configurations(command.program)}
    return {
        "script": str(script),
        "script_sha256": _hash_file(script),
        "arguments": mask_secrets(list(arguments)),
        "options": {name: value for name, _, value in options if name in _TRAINING_OPTIONS},
        "configurations": {name: digest for name, digest in files.items() if digest},
    }


def _list_configurations(program: Sequence[str]) -> Iterator[str]:
    """Yield the files that hold further arguments. Most JSON files are data or results instead."""
    for index, word in enumerate(program):
        path = word.rpartition("=")[2]
        is_named_so = "config" in " ".join(program[max(0, index - 1) : index + 1])
        is_json = path.endswith(".json") and (is_named_so or len(program) == 2)
        if is_json or path.endswith((".yaml", ".yml", ".toml")):
            yield path


def _hash_file(path: Path) -> str | None:
    with contextlib.suppress(OSError), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
    return None


def has_trained(events: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the run may have trained. Until then, a corrected command loses nothing."""
    return any(map(shows_training, events))


def check_same_command(
    own: Description,
    events: Sequence[Mapping[str, Any]],
    location: str | Path,
    *,
    is_joining: bool = False,
    is_finished: bool = False,
) -> None:
    """Raise a ``UsageError`` with the differences, unless ``own`` is the command of the run's ``events``.

    A machine that ``is_joining`` an active run gets the options that it omits from that run.
    """
    stored = _read_command(events)
    if stored and is_joining:
        own = {**own, "options": (stored["options"] or {}) | own["options"]}
    if stored and (differences := list(_list_differences(stored, own, is_finished))):
        raise UsageError(
            f"--auto-resume continues only the same command, and {location} has another. "
            f"{' '.join(differences)} For a new experiment, choose another --run-dir. "
            f"{_advise_continuing(stored['options'] or {}, own['options'])}"
        )


def _advise_continuing(stored: Mapping[str, str], own: Mapping[str, str]) -> str:
    once = "start it once with --resume in place of --auto-resume."
    resumed = _update_options(stored, own)
    if kept := [word for item in resumed.items() if item[0] not in own for word in item]:
        return (
            f"To continue that run, add `{shlex.join(kept)}`, since a resume keeps an omitted option. "
            f"To change a value or anything else, {once}"
        )
    return f"To continue that run with this command, {once}"


def _update_options(stored: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Return the options of a resumed run, as :meth:`RunOverrides.updated_by` chooses them."""
    replaced: tuple[str, ...] = ()
    if "--batch-policy" in given:
        replaced = ("--global-batch", "--batch-growth")
    elif "--global-batch" in given:
        replaced = ("--batch-policy",)
    return {name: value for name, value in stored.items() if name not in replaced} | dict(given)


def refuse_start_from_zero(events: Sequence[Mapping[str, Any]], location: str | Path) -> None:
    """Raise a ``UsageError`` if a script in restart mode has trained. Call it if that cannot resume."""
    if any(row.get("kind") == "trained_size" for row in events):
        raise UsageError(
            f"--auto-resume cannot continue {location}, because its script may start at step 0 and "
            f"overwrite its checkpoints. {HOW_TO_RESUME}"
        )


def _read_command(events: Sequence[Mapping[str, Any]]) -> Description | None:
    """Return the command of the last start by a user, with the options that it has kept from earlier ones."""
    starts = [
        row
        for row, following in itertools.pairwise([*events, {}])
        if row.get("kind") == "start" and following.get("kind") != "takeover"
    ]
    if not starts:
        return None
    commands = [row["command"] for row in starts]
    if any(command["options"] is None for command in commands):  # They are unknown.
        return {**commands[-1], "options": None}
    options: dict[str, str] = {}
    for command in commands:
        options = _update_options(options, command["options"])
    return {**commands[-1], "options": options}


def _list_differences(stored: Description, own: Description, is_finished: bool) -> Iterator[str]:
    # A script may be corrected where it is, or be in another place on another machine.
    is_copy = own["script_sha256"] is not None and own["script_sha256"] == stored["script_sha256"]
    if own["script"] != stored["script"] and not is_copy:
        yield f"Its script is {stored['script']}, not {own['script']}."
    elif is_finished and stored["script_sha256"] not in (None, own["script_sha256"]):
        yield f"{own['script']} has changed since the run finished."
    if own["arguments"] != stored["arguments"]:
        yield _contrast(_group_words(stored["arguments"]), _group_words(own["arguments"]))
    if stored["options"] not in (None, own["options"]):
        yield _contrast(list(stored["options"].items()), list(own["options"].items()))
    for name, digest in stored["configurations"].items():
        if own["configurations"].get(name, digest) != digest:
            yield f"{name} has changed since it started."


def _group_words(arguments: Sequence[str]) -> list[list[str]]:
    """Keep each option with its values, so that a difference shows both."""
    groups: list[list[str]] = []
    for word in arguments:
        if not groups or word.startswith("--") or "=" in word:
            groups.append([])
        groups[-1].append(word)
    return groups


def _contrast(stored: Sequence[Sequence[str]], own: Sequence[Sequence[str]]) -> str:
    only_stored = [words for words in stored if words not in own]
    only_own = [words for words in own if words not in stored]
    if not (only_stored or only_own):  # The order differs.
        only_stored, only_own = stored, own
    had, has = (shlex.join(itertools.chain(*each)) for each in (only_stored, only_own))
    if had and has:
        return f"It has `{had}` where this one has `{has}`."
    return f"It also has `{had}`." if had else f"It lacks `{has}`."
