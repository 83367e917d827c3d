"""Encodes and decodes token ids for the CLI commands that display text."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from gosgd.configs.user_components import import_object
from gosgd.trainers.hub.tokenizer import Tokenizer
from gosgd.utils.errors import UserError


class TokenCodec(NamedTuple):
    """Functions from text to token ids and back."""

    encode: Callable[[str], list[int]]
    decode: Callable[[list[int]], str]


def choose_codec(own: str | None, tokenizer: Tokenizer | None, is_bytes: bool) -> TokenCodec:
    """Return functions that convert between text and token ids.

    In order of preference, they use the user's tokenizer at the import path `own`, then `tokenizer`, then UTF-8 bytes
    if `is_bytes`. Otherwise the text is the space-separated ids.
    """
    if own is not None:
        return _custom_codec(own)
    if tokenizer is not None:
        return TokenCodec(tokenizer.encode, partial(tokenizer.backend_tokenizer.decode, skip_special_tokens=False))
    if is_bytes:
        return TokenCodec(
            lambda text: list(text.encode(errors="surrogateescape")), lambda ids: bytes(ids).decode(errors="replace")
        )
    return TokenCodec(_parse_token_ids, lambda ids: " ".join(map(str, ids)))


def _custom_codec(path: str) -> TokenCodec:
    tokenizer = import_object(path)
    if not (callable(getattr(tokenizer, "encode", None)) and callable(getattr(tokenizer, "decode", None))):
        raise UserError(f"--tokenizer: got a {type(tokenizer).__name__}, expected an object with encode and decode")
    # The `tokenizers` library returns an object with an `ids` attribute, while other libraries return a list.
    return TokenCodec(lambda text: getattr(encoded := tokenizer.encode(text), "ids", encoded), tokenizer.decode)


def _parse_token_ids(text: str) -> list[int]:
    try:
        return [int(word) for word in text.split()]
    except ValueError:
        raise UserError(
            f"TEXT: got {text!r}, expected token ids such as '464 3290', because the model has no tokenizer; to pass"
            " text, give --tokenizer"
        ) from None
