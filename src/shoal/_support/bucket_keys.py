"""Tell the objects of a run in a bucket apart by their keys."""

from __future__ import annotations

import re

EXTERNAL_FILES = "external-files"
"""Where a run's bucket has the files that were saved outside the run directory."""
OTHER_VERSIONS = "other_versions"
"""Where a run has the versions of a script's files that are not under their own names."""
WRITERS = "writers"
"""Has an object for each worker whose files may not all be uploaded."""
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
# shoal's checkpoints, a journal's later parts, hidden files, and what only the launchers use.
# A checkpoint of torch.distributed.checkpoint needs its hidden `.metadata`.
NOT_A_FILE = re.compile(
    rf"{CHECKPOINTS}({STEP}/.*|files/[0-9a-f]{{64}})|({APPENDED.pattern})\.(\d+-)?\d+"
    r"|(.*/)?(\.(?!metadata\Z).*|/.*)?"
    rf"|(lease|control|uploads)\.json|(agents/[0-9a-f]{{16}}|probes)/[0-9a-f]{{16}}"
    rf"|{WRITERS}/[a-z]\d+|{JOIN_KEY.pattern}",
    re.DOTALL,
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


def is_script_file(name: str) -> bool:
    is_own = NOT_A_FILE.fullmatch(name) or APPENDED.fullmatch(name) or is_record(name)
    return not is_own and name not in (*RESULTS, SUMMARY)


def is_script_output(name: str) -> bool:
    """Exclude the versions that were set aside."""
    return is_script_file(name) and not name.startswith(f"{OTHER_VERSIONS}/")


def is_framework_checkpoint(name: str) -> bool:
    """Whether it is named as Hugging Face's and Lightning's checkpoints are."""
    return bool(_FRAMEWORK_CHECKPOINT.fullmatch(name))


def is_weights(key: str) -> bool:
    name = key.rpartition("/")[2]
    return bool(_WEIGHTS.fullmatch(name)) and not _NO_WEIGHTS.fullmatch(name)


def is_named_as_model(key: str) -> bool:
    """A script saves its data and its predictions with the same suffixes as weights."""
    return is_weights(key) and bool(_NAMED_AS_MODEL.fullmatch(key.rpartition("/")[2]))
