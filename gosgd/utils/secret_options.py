"""Finds tokens, passwords and other secrets among a job's options, and masks them in what people share.

A secret is recognized by the name of its option, or by its place in a URL or a command line. The process remembers
those of its job, and then also masks them in free text, such as an error message or a line that a script prints.
"""

import contextlib
import functools
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeGuard

MASK = "<secret>"
PLACEHOLDER = re.compile(r"<secret:[0-9a-f]{8}>")
"""Stands for a secret in a configuration file; see `gosgd.configs.secret_store`."""

Secret = str | int

# These match the end of a name, written in lower case with a space in front of each word.
_SECRET_NAME = re.compile(
    r"(passw(or)?d|passphrase|secret|credential"
    r"|(api|access|auth|secret|private|license|account|encryption|subscription|aws|hf|open ?ai|wandb) ?key"
    r"|(hf|hub|api|auth|access|bearer|refresh|session) ?token| auth| authorization| cookie| creds| webhook( url)?)"
    r"s?( \d+| value)?$"
)
_TEXT_TOKEN_NAME = re.compile(r" (pad|padding|[be]os|eo[dt]|unk|sep|cls|mask|start|end|stop|special|image) token$")
_TOKEN_NAME = re.compile(r"(token| pass| pwd| pat)( \d+| value)?$")
_KEY_NAME = re.compile(r" (key|sig|signature)( \d+)?$")
_CREDENTIAL = re.compile(r"[^\s<>\[\]]{6,}")  # unlike `<|im_end|>` or `[PAD]`
_RANDOM_TEXT = re.compile(r"(?=.*\d)(?=.*[a-zA-Z])[\w+/=%-]{16,}")

_ARGUMENT = re.compile(r"[-+]{0,2}(?P<key>[\w.-]+)=(?P<value>.*)", re.DOTALL)
_FLAG = re.compile(r"--?[a-zA-Z][\w.-]*")
_KEYS_IN_TEXT = (
    re.compile(r"(?<![\w.-])([\w.-]{1,80})="),  # a query, or a connection string
    re.compile(r"""(?:^|(?<=[{,'"=])) ?([\w.-]{1,80})["']?: ?"""),  # JSON, YAML, or an HTTP header
    re.compile(r"(?<!\S)--([\w.-]{1,80}) (?!-)"),  # a command line
)
_VALUE_IN_TEXT = re.compile(r"""["']?((?<=")[^"]+|(?<=')[^']+|(?:Bearer |Basic )?[^\s"'&;,{}]{1,8192})""")
_SECRETS_IN_TEXT = (
    re.compile(r"://[^\s/:@]{0,256}:(?!\d+/)((?:(?!://)[^\s@])+(?:@[^\s@/]+)*)@"),  # a password in a URL
    re.compile(r"://((?=[a-zA-Z_-]{0,256}\d)[\w-]{20,1024})(?::[^\s/@]{0,256})?@"),  # a token as its user
    re.compile(r"\b((?:hf_|gh[pousr]_|github_pat_|glpat-|sk-)(?=[\w-]{0,32}?[a-zA-Z\d]{20})[\w-]{20,})"),
)

_MIN_LENGTH_IN_TEXT = 6  # a shorter secret would also match ordinary words and numbers
_WHOLE_WORD_LENGTH = 12
_remembered: set[str] = set()


def mask_secrets(value: Any, mask: Callable[[Secret], str] = lambda _: MASK) -> Any:
    """Return a copy of nested options, a command line or a text, in which `mask` has replaced every secret."""
    known = frozenset(_remembered.union(_spellings(find_secrets(value))))
    return _replace(value, "", mask, known)


def find_secrets(value: Any) -> list[Secret]:
    """Return the secrets that the names and the syntax in `value` reveal, including those that are already masked."""
    found: list[Secret] = []

    def collect(secret: Secret) -> str:
        found.append(secret)
        return MASK

    _replace(value, "", collect, frozenset())
    return found


def remember_secrets(options: Any) -> None:
    """From now on, mask the secrets among `options` wherever they appear, also in this process's standard streams."""
    _remembered.update(_spellings(find_secrets(options)))
    if _remembered:
        for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
            _mask_stream(stream)


def mask_remembered(text: str) -> str:
    """Mask only the secrets of this process's job. Unlike `mask_secrets`, this leaves a user's other output alone."""
    return _replace_known(text, lambda _: MASK, frozenset(_remembered))


def _mask_stream(stream: Any) -> None:
    """Replace the method and not the stream, to which logging handlers already refer."""
    with contextlib.suppress(AttributeError):  # the stream is None, or accepts no attributes
        write = stream.write
        if not hasattr(write, "masks_secrets"):

            def masked_write(text: str) -> int:
                write(mask_remembered(text) if isinstance(text, str) else text)
                return len(text)

            masked_write.masks_secrets = True  # type: ignore[attr-defined]
            stream.write = masked_write


def _replace(value: Any, key: str, mask: Callable[[Secret], str], known: frozenset[str]) -> Any:
    """Mask the secrets in the value of the option `key`. All parts of a secret, such as `auth: [a, b]`, are secret."""
    if isinstance(value, dict):
        is_secret = _SECRET_NAME.search(_words(key))
        return {name: _replace(item, key if is_secret else str(name), mask, known) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [
            _replace(item, before if _is_flag(before) and not _is_flag(item) else key, mask, known)
            for before, item in zip([None, *value], value, strict=False)
        ]
    if _is_secret(key, value):
        return mask(value)
    if not isinstance(value, str):
        return value
    if (argument := _ARGUMENT.fullmatch(value)) and _is_secret(argument["key"], argument["value"]):
        return value[: argument.start("value")] + mask(argument["value"])
    parts, position = [], 0
    for start, end in sorted(_spans_of_secrets(value), key=lambda span: (span[0], -span[1])):
        if start >= position:
            parts += [value[position:start], mask(value[start:end])]
            position = end
    return _replace_known("".join([*parts, value[position:]]), mask, known)


def _spans_of_secrets(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of the secrets within a text. They may overlap."""
    for pattern in _SECRETS_IN_TEXT:
        yield from (match.span(1) for match in pattern.finditer(text))
    for pattern in _KEYS_IN_TEXT:
        for key in pattern.finditer(text):
            may_be_secret = _is_secret(key[1], MASK)
            if may_be_secret and (value := _VALUE_IN_TEXT.match(text, key.end())) and _is_secret(key[1], value[1]):
                yield value.span(1)


def _is_flag(word: Any) -> TypeGuard[str]:
    return isinstance(word, str) and _FLAG.fullmatch(word) is not None


def _is_secret(key: str, value: Any) -> bool:
    if type(value) not in (str, int) or str(value).lower() in ("", "true", "false", "null", "none"):
        return False
    name = _words(key)
    if _SECRET_NAME.search(name):
        return True
    if isinstance(value, int) or _TEXT_TOKEN_NAME.search(name):
        return False
    is_masked = value == MASK or PLACEHOLDER.fullmatch(value) is not None
    if _TOKEN_NAME.search(name):  # a token of a service, unless it looks like one of a vocabulary
        is_word = value.isalpha() and value[1:].islower() and len(value) < _WHOLE_WORD_LENGTH
        return is_masked or (_CREDENTIAL.fullmatch(value) is not None and not is_word)
    return _KEY_NAME.search(name) is not None and (is_masked or _RANDOM_TEXT.fullmatch(value) is not None)


@functools.lru_cache(maxsize=4096)
def _words(key: str) -> str:
    """Convert `loop.hfToken` or `--hf-token` to ` loop hf token`."""
    return "".join(f" {word}" for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+", key)).lower()


def _spellings(secrets: Iterable[Secret]) -> set[str]:
    """Return the secrets as they appear in text: plain, escaped in Python or JSON, and without `Bearer`."""
    texts = [text for text in map(str, secrets) if text != MASK and not PLACEHOLDER.fullmatch(text)]
    forms = {
        form
        for text in texts
        for form in (text, repr(text)[1:-1], json.dumps(text)[1:-1], re.sub(r"^(Bearer|Basic) ", "", text))
    }
    return {form for form in forms if len(form) >= _MIN_LENGTH_IN_TEXT}


def _replace_known(text: str, mask: Callable[[Secret], str], known: frozenset[str]) -> str:
    if not known:
        return text
    return _pattern_of(known).sub(lambda match: match[0] if match["masked"] else mask(match[0]), text)


@functools.lru_cache(maxsize=8)
def _pattern_of(known: frozenset[str]) -> re.Pattern[str]:
    alternatives = [
        re.escape(secret) if len(secret) >= _WHOLE_WORD_LENGTH else rf"(?<![\w.]){re.escape(secret)}(?!\w)"
        for secret in sorted(known, key=len, reverse=True)
    ]
    return re.compile("|".join([f"(?P<masked>{MASK}|{PLACEHOLDER.pattern})", *alternatives]))
