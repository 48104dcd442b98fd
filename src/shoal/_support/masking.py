"""Keep secrets out of shoal's files and messages.

A *secret* is the value of an argument, a setting or a variable with a name such as ``hub_token``, or the
credentials in a URL. Whatever stores or prints a command masks it with :func:`mask_secrets`. A script can
print its secrets too, so :func:`hide_in_output` masks the values that a process knows in all that it prints.

Commands are compared in their masked form. A credential may be renewed, so its mask is always ``***``. A name
such as ``dataset_key`` may as well choose the experiment, so that mask ends with a digest of the value.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from shoal.errors import UsageError

MASK = "***"
SECRETS_VARIABLE = "SHOAL_SECRETS"
"""A JSON list of the values that a study's masks stand for, in their order."""

_ANY_MASK = re.compile(r"\*\*\*([0-9a-f]{8})?")
_DIGEST_ITERATIONS = 600_000

_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
# These three are searched in a name's words, which are in lower case and have spaces between them.
_CREDENTIAL_NAME = re.compile(
    r"\b(api|access|account|auth|secret|private|wandb|comet|openai) ?keys?\b"
    r"|\b(api|access|auth|aws session|bearer|refresh|hub|hf|huggingface|github|wandb) ?tokens?\b"
    r"|\b(db|database|user|admin|root|smtp|proxy|redis) ?(pass|pwd)\b"
    r"|(secret|password|passwd|passphrase|credential|\bauth|authorization)s?$|^(token|pwd)$"
)
_AMBIGUOUS_NAME = re.compile(r"(token|\bkey|\bpass)$|\b(secret|password)\b")
# As in `--eos_token` and `--text_key`. These are settings of training, which a report should show.
_TRAINING_NAME = re.compile(
    r"\b(bos|eos|pad|unk|sep|cls|mask|special|start|end|stop|placeholder|initializer|max|min|num|per"
    r"|text|label|input|output|target|image|prompt|sort|metric|monitor|batch|layer|model"
    r"|forward|backward) (token|key|pass)$"
)
_PLURAL_NAME = re.compile(r"(?i)(key|token|secret|password)s$")
# No vocabulary has a token with such a part, and no user has such a name.
_RANDOM_TEXT = re.compile(r"[A-Za-z0-9]{20}")
_OPTION = re.compile(r"--[\w.-]+(=.*)?|-[A-Za-z]", re.DOTALL)
# A whole argument: `--name=value`, or Hydra's `+name=value`.
_ASSIGNMENT = re.compile(r"""(\+*[\w.-]+)=(["']?)(.+)\2""", re.DOTALL)
_FURTHER_SETTINGS = re.compile(r"[\s,;&]+[\w.-]+=[^=].*", re.DOTALL)
# `name=`, `"name": ` or `--name `, inside an argument that holds several settings.
_INNER_NAME = re.compile(r"""(?<![\w.-])(--[\w.-]+ +(?!-)|[\w.-]+(=|["']: *|: +))""")
_INNER_VALUE = re.compile(r""""([^"]+)"|'([^']+)'|(?:(?:Bearer|Basic) )?([^\s,;&"'{}]+)""")
_URL_CREDENTIALS = re.compile(
    r"(?<=://)(?<!abfs://)(?<!abfss://)(?<!wasb://)(?<!wasbs://)(?<!\baz://)"  # Azure has a container there.
    r"""([^\s/?#]+|[^\s/?#:@"\[]*:(?!\d+[/?#])[^\s@"]+(@[^\s/?#@]+)*)(?=@)"""  # A port is no password.
)
_URL_SIGNATURE = re.compile(r"(?i)([?&](?:[\w-]*signature|sig)=)([^\s&\"']+)")
# A shorter value, such as `True`, also occurs in text that has nothing to do with it.
_MIN_HIDDEN_LENGTH = 8

_hidden: list[str] = []


class _Secret(NamedTuple):
    """The value of ``name``, and the end of that value which may tell experiments apart."""

    name: str
    value: str
    compared: str = ""


_Replace = Callable[[_Secret], str]


def is_secret_name(name: str) -> bool:
    """Return whether an option, a setting or a variable of this name may hold a secret.

    Example:
        >>> [is_secret_name(name) for name in ("--hub_token", "apiKey", "--tokenizer", "eos_token")]
        [True, True, False, False]
    """
    words = _spell(name)
    if _TRAINING_NAME.search(words):
        return False
    return bool(_CREDENTIAL_NAME.search(words) or _AMBIGUOUS_NAME.search(words))


def is_credential(name: str, value: str) -> bool:
    """Return whether a value is surely a secret, and not only one by a name such as ``best_key``."""
    return is_secret_name(name) and _classify(name, value).compared != value


def _spell(name: str) -> str:
    return " ".join(_WORD.findall(name)).lower()


def _classify(name: str, value: str) -> _Secret:
    words = _spell(name)
    is_access_token = "token" in words and _RANDOM_TEXT.search(value)
    if not (is_access_token or _CREDENTIAL_NAME.search(words)):
        return _Secret(words, value, compared=value)
    # The rest of `token=a,dtype=half` is either another setting, or a part of the token.
    rest = _FURTHER_SETTINGS.search(value)
    return _Secret(words, value, compared=rest[0] if rest else "")


@functools.cache
def _mask(secret: _Secret) -> str:
    if _ANY_MASK.fullmatch(secret.value):
        return secret.value
    if not secret.compared:
        return MASK
    # Every machine has to get the same digest, so the salt cannot be random.
    data, salt = os.fsencode(secret.compared), f"shoal {secret.name}".encode()
    return MASK + hashlib.pbkdf2_hmac("sha256", data, salt, _DIGEST_ITERATIONS, dklen=4).hex()


def mask_secrets(settings: Any) -> Any:
    """Return a copy of JSON data without its secrets. A list is read as a command's arguments.

    Example:
        >>> mask_secrets(["--hub_token", "hf_x", "--lr=3", "db=sql://me:pw@host", "log.api_key=k"])
        ['--hub_token', '***', '--lr=3', 'db=sql://***@host', 'log.api_key=***']
    """
    return _replace_secrets(settings, _mask)


def list_secrets(settings: Any) -> list[str]:
    """Return what :func:`mask_secrets` would replace."""
    return [secret.value for secret in _find_secrets(settings)]


def _find_secrets(settings: Any) -> list[_Secret]:
    found: list[_Secret] = []

    def note(secret: _Secret) -> str:
        found.append(secret)
        return secret.value

    _replace_secrets(settings, note)
    return found


def _replace_secrets(value: Any, replace: _Replace, name: str = "") -> Any:
    if isinstance(value, Mapping):
        # In an order that storing the settings does not change.
        items = {k: _replace_secrets(value[k], replace, str(k)) for k in sorted(value, key=str)}
        return {key: items[key] for key in value}
    if isinstance(value, list | tuple):
        words = []
        option = ""  # which takes the next word
        for word in value:
            words.append(
                _replace_secrets(word, replace, name if _is_option(word) else option or name)
            )
            if _is_option(word):
                option = "" if "=" in word else word
            elif not _PLURAL_NAME.search(option):
                option = ""
        return tuple(words) if isinstance(value, tuple) else words
    if not isinstance(value, str) or not value:
        return value
    if is_secret_name(name):
        return replace(_classify(name, value))
    if assignment := _ASSIGNMENT.fullmatch(value):
        name, quote, text = assignment.groups()
        if is_secret_name(name) or _is_option(name):
            return f"{name}={quote}{_replace_secrets(text, replace, name)}{quote}"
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
            parts += [text[end:start], replace(_classify(name[0], text[start:stop]))]
            end = stop
    return "".join([*parts, text[end:]])


def _replace_in_urls(text: str, replace: _Replace) -> str:
    if "://" not in text:
        return text
    text = _URL_CREDENTIALS.sub(lambda found: replace(_classify_user(found[0])), text)
    return _URL_SIGNATURE.sub(
        lambda found: found[1] + replace(_Secret("signature", found[2])), text
    )


def _classify_user(text: str) -> _Secret:
    """What precedes a URL's ``@`` without a password is a token, or the name of a user or a bucket."""
    is_credential = ":" in text or _RANDOM_TEXT.search(text)
    return _Secret("user", text, compared="" if is_credential else text)


def share_secrets(settings: Any) -> None:
    """Let this process and those that it starts :func:`unmask_secrets` in the stored form of ``settings``."""
    if (secrets := list_secrets(settings)) and not any(map(_ANY_MASK.fullmatch, secrets)):
        os.environ[SECRETS_VARIABLE] = json.dumps(secrets)


def unmask_secrets(settings: Any) -> Any:
    """Invert :func:`mask_secrets`, with the values of this machine's command.

    Raises:
        UsageError: The values are not known here, or one of them has another digest.
    """
    count = sum(bool(_ANY_MASK.fullmatch(secret)) for secret in list_secrets(settings))
    if not count:
        return settings
    shared = _read_shared()
    if len(shared) != count:
        raise UsageError(
            f"shoal does not store secrets, and needs a value for each {MASK} in {json.dumps(settings)}. "
            f"Repeat the command that has them, or set {SECRETS_VARIABLE}='{json.dumps(['VALUE'] * count)}'."
        )
    values = iter(shared)

    def restore(mask: _Secret) -> str:
        if not _ANY_MASK.fullmatch(mask.value):
            return mask.value
        value = next(values)
        secret = _classify_user(value) if mask.name == "user" else _classify(mask.name, value)
        if mask.value not in (MASK, _mask(secret)):
            raise UsageError(
                f"{SECRETS_VARIABLE} has another value than the one that {mask.value} stands for in "
                f"{json.dumps(settings)}. Give the values of the first command, in their order."
            )
        return value

    return _replace_secrets(settings, restore)


def _read_shared() -> list[str]:
    """:func:`unmask_secrets` says what the variable has to hold, if it is anything else."""
    with contextlib.suppress(ValueError):
        if isinstance(values := json.loads(os.environ.get(SECRETS_VARIABLE, "[]")), list):
            return list(map(str, values))
    return []


def hide_in_output(arguments: Sequence[str]) -> None:
    """From now on, mask the secrets of this command and of the environment in Python's standard streams."""
    found = _find_secrets([arguments, dict(os.environ)])
    # A task's name may be in the run directory's too, which messages have to give as it is.
    visible = str(_replace_secrets(arguments, lambda _: MASK))
    secrets = {each.value for each in found if not (each.compared and each.value in visible)}
    secrets |= {each.value.removesuffix(each.compared) for each in found} | {*_read_shared()}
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


@contextlib.contextmanager
def showing_results() -> Iterator[None]:
    """Let the block print its paths as they are. A script may name a directory after its ``--task_key``."""
    before = list(_hidden)
    _hidden.clear()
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
