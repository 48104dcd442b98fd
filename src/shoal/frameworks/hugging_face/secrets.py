"""Keep the secrets in ``TrainingArguments``, such as ``hub_token``, out of the files that are uploaded."""

from __future__ import annotations

import copy
from functools import wraps
from typing import Any

import torch
from transformers.training_args import TrainingArguments

from shoal._support.masking import list_secrets, mask_secrets
from shoal._support.patches import Patch, list_active
from shoal._support.worker_env import worker_env

_SAVE = Patch(
    "`torch.save`",
    active="In a bucket, from the creation of a Hugging Face trainer on",
    purpose="`training_args.bin` is uploaded, so it is saved without `hub_token` and other secrets.",
)


def blank_secrets(args: TrainingArguments) -> dict[str, Any]:
    """Return what to store in place of the fields that hold a secret, such as ``hub_token``."""
    return {
        name: None if isinstance(value, str) else mask_secrets({name: value})[name]
        for name, value in vars(args).items()
        if list_secrets({name: value})
    }


def save_without_secrets() -> None:
    """In a bucket, have ``torch.save`` leave out the secrets of ``TrainingArguments``. Idempotent.

    The arguments themselves keep them, since one method of Trainer both saves and pushes to the Hub.
    """
    if not worker_env.bucket_url or _SAVE in list_active():
        return
    save = torch.save

    @wraps(save)
    def save_blanked(obj: Any, *arguments: Any, **options: Any) -> None:
        if isinstance(obj, TrainingArguments):
            obj = copy.copy(obj)
            vars(obj).update(blank_secrets(obj))
        save(obj, *arguments, **options)

    save_blanked.__module__ = "torch"  # Pickle looks for it there.
    _SAVE.set(torch, "save", save_blanked)
