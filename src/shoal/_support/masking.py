"""Keep secrets out of shoal's files and messages.

A *secret* is the value of an argument, a setting or a variable with a name such as ``hub_token``, or the
credentials in a URL. Whatever stores or prints a command masks it with :func:`mask_secrets`. A script can
print its secrets too, so :func:`hide_in_output` masks the values that a process knows in all that it prints.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from shoal.errors import UsageError

MASK = "***"
SECRETS_VARIABLE = "SHOAL_SECRETS"
"""A JSON list of the values that a study's masks stand for, in their order."""

_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_SECRET_WORD = re.compile(
    r"\w*(token|secret|password|passwd|passphrase)|(api|access|secret|private)?key"
    r"|credentials?|auth|authorization"
)
# As in `--eos_token` and `--text_key`. These are settings of training, which a resume has to compare.
_TRAINING_WORD = re.compile(
    r"bos|eos|pad|unk|sep|cls|mask|special|start|end|stop|placeholder|initializer|max|min|num|per"
    r"|text|label|input|output|target|image|prompt|sort|metric|monitor|batch|layer|model"
)
_OPTION = re.compile(r"--[\w.-]+(=.*)?|-[A-Za-z]", re.DOTALL)
_ASSIGNMENT = re.compile(r"(--[\w.-]+)=(.+)", re.DOTALL)
# `name=`, `"name": ` or `--name `, inside an argument that holds several settings.
_INNER_NAME = re.compile(r"""(?<![\w.-])(--[\w.-]+ +(?!-)|[\w.-]+(=|["']: *|: +))""")
_INNER_VALUE = re.compile(r""""([^"]+)"|'([^']+)'|(?:(?:Bearer|Basic) )?([^\s,;&"'{}]+)""")
_URL_CREDENTIALS = re.compile(r"(?<=://)[^\s/?#]+(?=@)")
_URL_SIGNATURE = re.compile(r"(?i)([?&](?:[\w-]*signature|sig)=)([^\s&\"']+)")
# A shorter value, such as `True`, also occurs in text that has nothing to do with it.
_MIN_HIDDEN_LENGTH = 8

_Replace = Callable[[str], str]
_hidden: list[str] = []


def is_secret_name(name: str) -> bool:
    """Return whether an option, a setting or a variable of this name holds a secret.

    Example:
        >>> [is_secret_name(name) for name in ("--hub_token", "apiKey", "--tokenizer", "eos_token")]
        [True, True, False, False]
    """
    *_, before, last = ["", "", *(word.lower() for word in _WORD.findall(name))]
    if last in ("token", "key") and _TRAINING_WORD.fullmatch(before):
        return False
    return bool(_SECRET_WORD.fullmatch(last))


def mask_secrets(settings: Any) -> Any:
    """Return a copy of JSON data without its secrets. A list is read as a command's arguments.

    Example:
        >>> mask_secrets(["--hub_token", "hf_x", "--lr=3", "db=sql://me:pw@host", "log.api_key=k"])
        ['--hub_token', '***', '--lr=3', 'db=sql://***@host', 'log.api_key=***']
    """
    return _replace_secrets(settings, lambda _: MASK)


def list_secrets(settings: Any) -> list[str]:
    """Return what :func:`mask_secrets` would replace."""
    found: list[str] = []

    def note(secret: str) -> str:
        found.append(secret)
        return secret

    _replace_secrets(settings, note)
    return found


def _replace_secrets(value: Any, replace: _Replace, name: str = "") -> Any:
    if isinstance(value, Mapping):
        # In an order that storing the settings does not change.
        items = {k: _replace_secrets(value[k], replace, str(k)) for k in sorted(value, key=str)}
        return {key: items[key] for key in value}
    if isinstance(value, list | tuple):
        words = []
        for before, word in zip(["", *value], value, strict=False):
            is_value = _is_option(before) and "=" not in before and not _is_option(word)
            words.append(_replace_secrets(word, replace, before if is_value else name))
        return tuple(words) if isinstance(value, tuple) else words
    if not isinstance(value, str) or not value:
        return value
    if is_secret_name(name):
        return replace(value)
    if (assignment := _ASSIGNMENT.fullmatch(value)) and is_secret_name(assignment[1]):
        return f"{assignment[1]}={replace(assignment[2])}"
    return _replace_in_urls(_replace_inner_values(value, replace), replace)


def _is_option(word: object) -> bool:
    return isinstance(word, str) and bool(_OPTION.fullmatch(word))


def _replace_inner_values(text: str, replace: _Replace) -> str:
    parts: list[str] = []
    end = 0
    for name in _INNER_NAME.finditer(text):
        value = _INNER_VALUE.match(text, name.end())
        if value and name.start() >= end and is_secret_name(name[0]):
            start, stop = value.span(value.lastindex or 0)
            parts += [text[end:start], replace(text[start:stop])]
            end = stop
    return "".join([*parts, text[end:]])


def _replace_in_urls(text: str, replace: _Replace) -> str:
    if "://" not in text:
        return text
    text = _URL_CREDENTIALS.sub(lambda found: replace(found[0]), text)
    return _URL_SIGNATURE.sub(lambda found: found[1] + replace(found[2]), text)


def share_secrets(settings: Any) -> None:
    """Let this process and those that it starts :func:`unmask_secrets` in the stored form of ``settings``."""
    if (secrets := list_secrets(settings)) and MASK not in secrets:
        os.environ[SECRETS_VARIABLE] = json.dumps(secrets)


def unmask_secrets(settings: Any) -> Any:
    """Invert :func:`mask_secrets`, with the values of this machine's command.

    Raises:
        UsageError: The values are not known here.
    """
    count = list_secrets(settings).count(MASK)
    if not count:
        return settings
    shared = _read_shared()
    if len(shared) != count:
        raise UsageError(
            f"shoal does not store secrets, and needs a value for each {MASK} in {json.dumps(settings)}. "
            f"Repeat the command that has them, or set {SECRETS_VARIABLE}='{json.dumps(['VALUE'] * count)}'."
        )
    values = iter(shared)
    return _replace_secrets(settings, lambda secret: next(values) if secret == MASK else secret)


def _read_shared() -> list[str]:
    """:func:`unmask_secrets` says what the variable has to hold, if it is anything else."""
    with contextlib.suppress(ValueError):
        if isinstance(values := json.loads(os.environ.get(SECRETS_VARIABLE, "[]")), list):
            return list(map(str, values))
    return []


def hide_in_output(arguments: Sequence[str]) -> None:
    """From now on, mask the secrets of this command and of the environment in Python's standard streams."""
    secrets = {*list_secrets(arguments), *list_secrets(dict(os.environ)), *_read_shared()}
    secrets |= {each.partition(":")[2] for each in secrets}  # A URL's password, without its user.
    # A name such as `--tls-key` can also stand for the file that has the secret.
    kept = {
        each for each in secrets if len(each) >= _MIN_HIDDEN_LENGTH and not os.path.exists(each)
    }
    _hidden[:] = sorted({*_hidden, *kept}, key=len, reverse=True)
    for stream in (sys.stdout, sys.stderr):
        # The stream stays the same object, because logging's handlers may hold it already.
        if stream is not None and not isinstance(stream.write, _HidingWriter):
            stream.write = _HidingWriter(stream.write)  # pyright: ignore[reportAttributeAccessIssue]


@contextlib.contextmanager
def hiding_in_output(arguments: Sequence[str]) -> Iterator[None]:
    """Like :func:`hide_in_output`, until the block ends."""
    before = list(_hidden)
    hide_in_output(arguments)
    try:
        yield
    finally:
        _hidden[:] = before


def hide_secrets(text: str) -> str:
    """Mask the values that :func:`hide_in_output` has found, and the credentials in any URL."""
    for secret in _hidden:
        text = text.replace(secret, MASK)
    return _replace_in_urls(text, lambda _: MASK)


class _HidingWriter:
    def __init__(self, write: Callable[[str], int]) -> None:
        self._write = write

    def __call__(self, text: str) -> int:
        # Libraries write bytes to see whether a stream takes them, and expect its own error.
        if not isinstance(text, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            return self._write(text)
        self._write(hide_secrets(text))
        return len(text)
