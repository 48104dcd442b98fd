"""Tell the objects of a run in a bucket apart by their keys."""

from __future__ import annotations

import re

EXTERNAL_FILES = "external-files"
"""Where a run's bucket has the files that were saved outside the run directory."""
OTHER_VERSIONS = "other_versions"
"""Where a run has the versions of a script's files that are not under their own names."""
WRITERS = "writers"
"""Has an object for each worker whose files may not all be uploaded."""
WRITER_KEY = re.compile(rf"{WRITERS}/[a-z]\d+")
MARK = ".first-launch"
"""See :mod:`shoal._support.run_objects`."""
JOINS = "joins"
JOIN_KEY = re.compile(rf"{JOINS}/[0-9a-f]{{16}}/[0-9a-f]{{64}}")
"""A machine's request for the run's token."""
SUMMARY = "summary.json"
RESULTS = ("model.safetensors", "report.html")
METRICS = r"metrics/[^/]+\.jsonl"
_JOURNAL = rf"events\.jsonl|{METRICS}|logged/[^/]+\.jsonl"
APPENDED = re.compile(rf"{_JOURNAL}|logs/[^/]+\.log")
CHECKPOINTS = r"([\w-]+/)*checkpoints/((group|fleet)-\d+/)*"
STEP = r"step-\d{12}"
_CHECKPOINT_OR_PART = (
    rf"{CHECKPOINTS}({STEP}/.*|files/[0-9a-f]{{64}})|({APPENDED.pattern})\.(\d+-)?\d+"
)
_LAUNCHERS = (
    rf"(lease|control|uploads)\.json|(agents/[0-9a-f]{{16}}|probes)/[0-9a-f]{{16}}"
    rf"|{JOIN_KEY.pattern}"
)
HIDING_DOT = r"\.(?!metadata\Z|hydra/|\./)"
"""What hides a name. Hydra keeps its configuration in ``.hydra``, and a DCP checkpoint needs ``.metadata``."""
_HIDDEN = rf"(.*/)?({HIDING_DOT}.*|/.*)?"
NOT_A_FILE = re.compile(
    rf"{_CHECKPOINT_OR_PART}|{_HIDDEN}|{_LAUNCHERS}|{WRITER_KEY.pattern}", re.DOTALL
)
_SHOALS = re.compile(
    rf"{_CHECKPOINT_OR_PART}|{APPENDED.pattern}|(run|advice)\.json|{WRITER_KEY.pattern}|\.saves/.*",
    re.DOTALL,
)
_SCRATCH = re.compile(
    r"^/(dev|proc|sys)/|\.(lock|pid|pyc)$|(^|/)(\.[^/]*\.part|cache-[0-9a-f_of]+\.arrow)$"
    r"|(^|/)((__pycache__|torchinductor_[^/]*|\.triton|\.best-model)/|[._]shoal-)"
)
_FRAMEWORK_CHECKPOINT = re.compile(r"(.*/)?(checkpoint-\d+/.*|[^/]*\.ckpt)", re.DOTALL)
_WEIGHTS = re.compile(
    r".*\.(safetensors|ckpt|pt|pth|pth\.tar|onnx|gguf|distcp|nemo)|.*(model|weights)[^/]*\.(bin|pkl|tar)"
    r"|(best|final)_model"
)
_NO_WEIGHTS = re.compile(r"(optimizer|scheduler|scaler|rng_state(_\d+)?)\.\w+")
_NAMED_AS_MODEL = re.compile(
    r".*\.(safetensors|ckpt)|.*(model|weights|final|best|last|c.*k.*p.*t).*"
)


def is_record(name: str) -> bool:
    """Return whether a file is one of shoal's journals or settings, which a resume or a report reads."""
    return bool(re.fullmatch(rf"{_JOURNAL}|(run|advice)\.json", name))


def is_shoals(key: str) -> bool:
    """Return whether a key is that of a journal, a log, a checkpoint or a record of shoal's own."""
    return bool(_SHOALS.fullmatch(key))


def is_reserved(key: str) -> bool:
    """Return whether a new run could take an object with this key for its own, or replace it."""
    is_below = key.startswith((f"{EXTERNAL_FILES}/", f"{OTHER_VERSIONS}/"))
    return is_below or is_shoals(key) or key in (*RESULTS, SUMMARY, MARK, "claims.jsonl")


def is_script_file(name: str) -> bool:
    is_own = NOT_A_FILE.fullmatch(name) or APPENDED.fullmatch(name) or is_record(name)
    return not is_own and name not in (*RESULTS, SUMMARY)


def is_script_output(name: str) -> bool:
    """Exclude the versions that were set aside."""
    return is_script_file(name) and not name.startswith(f"{OTHER_VERSIONS}/")


def is_hidden(name: str) -> bool:
    """Return whether a relative path has a hidden part. A directory's must end with a slash."""
    return bool(re.search(rf"(^|/){HIDING_DOT}", name))


def is_scratch(name: str) -> bool:
    """Return whether a file is a lock, a draft, compiled code or a copy of shoal's, which nobody misses."""
    return bool(_SCRATCH.search(name))


def is_framework_checkpoint(name: str) -> bool:
    """Whether it is named as Hugging Face's and Lightning's checkpoints are."""
    return bool(_FRAMEWORK_CHECKPOINT.fullmatch(name))


def is_weights(key: str) -> bool:
    name = key.rpartition("/")[2]
    return bool(_WEIGHTS.fullmatch(name)) and not _NO_WEIGHTS.fullmatch(name)


def is_named_as_model(key: str) -> bool:
    """A script saves its data and its predictions with the same suffixes as weights."""
    return is_weights(key) and bool(_NAMED_AS_MODEL.fullmatch(key.rpartition("/")[2]))
