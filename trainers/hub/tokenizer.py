"""Hugging Face tokenizer helpers: loading, special tokens, chat templates and a byte-level tokenizer."""

import contextlib
import copy
import importlib.metadata
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from torch import Tensor

from gosgd.trainers.hub import hub_loading as hub
from gosgd.utils.errors import UserError

Tokenizer = Any
"""A `PreTrainedTokenizerFast`. transformers is optional, so its types cannot be imported."""

BYTE_TOKENIZER_NAME = "bytes"
"""The `data.tokenizer` value that selects byte-level tokenization."""

_BASE_EOS_TOKENS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>")
"""EOS tokens of base models. Chat models keep them in the vocabulary, but use `eos_token` for the end of a turn."""
_INSTRUCTION_TEMPLATE = (
    "{% for message in messages %}"
    "{% if message.role == 'system' %}{{ message.content + '\\n\\n' }}"
    "{% elif message.role == 'user' %}{{ '### Instruction:\\n' + message.content + '\\n\\n### Response:\\n' }}"
    "{% elif message.role == 'assistant' %}"
    "{% generation %}{{ message.content }}{{ eos_token }}{% endgeneration %}"
    "{% endif %}{% endfor %}"
)


def load_tokenizer(name: str, trust_remote_code: bool = False) -> Tokenizer:
    """Load a tokenizer from a Hub id, a folder or a tokenizer.json file.

    Raises:
        UserError: the extra `hub` is missing, or the tokenizer cannot be loaded.
    """
    hub.require("transformers", f"the tokenizer of {name}")
    if not (Path(name).expanduser() / "tokenizer_config.json").is_file():
        name = hub.adapter_base_model(name) or name
    try:
        return hub.load("data.tokenizer", name, _from_pretrained, trust_remote_code)
    except UserError as error:
        raise UserError(str(error).replace("data.tokenizer:", "data.tokenizer (by default model.path):", 1)) from error


def _from_pretrained(source: str, **options: Any) -> Tokenizer:
    transformers = hub.require("transformers", "data.tokenizer")
    if Path(source).is_file():
        return transformers.PreTrainedTokenizerFast(tokenizer_file=source)
    tokenizer = transformers.AutoTokenizer.from_pretrained(source, **options)
    # If the tokenizer files are missing, transformers 5 silently builds a tokenizer with an empty vocabulary.
    if len(tokenizer) <= len(tokenizer.added_tokens_decoder) + 1:
        raise UserError(f"data.tokenizer: found no tokenizer in {source}; set data.tokenizer to a name or folder")
    if not tokenizer.is_fast:
        raise UserError(
            f"data.tokenizer: got a {type(tokenizer).__name__}, expected a fast tokenizer with a tokenizer.json; or"
            " write token files for data.name=tokens"
        )
    return tokenizer


def max_context_length(name: str, tokenizer: Tokenizer) -> int:
    """Return the maximum context length of the tokenizer's model, or a huge number if it is unknown."""
    max_length = int(tokenizer.model_max_length)
    transformers = hub.require("transformers", "data.tokenizer")
    name = hub.adapter_base_model(name) or name
    folder = Path(name).expanduser()
    source, revision = (str(folder), None) if folder.exists() else hub.split_revision(name)
    with contextlib.suppress(OSError, ValueError, AttributeError):  # a standalone tokenizer has no model config
        config = transformers.AutoConfig.from_pretrained(
            source, revision=revision, local_files_only=True, trust_remote_code=False
        )
        if config.max_position_embeddings > 0:
            max_length = min(max_length, config.max_position_embeddings)
    return max_length


def unpadded_backend(tokenizer: Tokenizer) -> Any:
    """Return a copy of the backend `tokenizers.Tokenizer` with truncation and padding disabled."""
    backend = copy.deepcopy(tokenizer.backend_tokenizer)
    backend.no_truncation()
    backend.no_padding()
    return backend


def token_dtype(tokenizer: Tokenizer) -> str:
    """Return the smallest dtype that holds the token ids. uint8 is reserved for byte-level data."""
    return "uint16" if len(tokenizer) <= 1 << 16 else "uint32"


def fingerprint(tokenizer: Tokenizer) -> str:
    """Return a cache key that changes whenever the tokenizer would produce different token ids."""
    backend_json = unpadded_backend(tokenizer).to_str()
    trl_version = None
    if tokenizer.chat_template:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            trl_version = importlib.metadata.version("trl")  # the trl package may supply the chat template
    return json.dumps([backend_json, tokenizer.special_tokens_map, tokenizer.chat_template, trl_version], default=str)


def bytes_per_token(tokenizer: Tokenizer, rows: Iterable[Tensor]) -> float | None:
    """Return the mean number of UTF-8 bytes per token, or None if there is no text.

    Args:
        rows: sequences of token ids [T]. Negative ids are ignored, and special tokens count as zero bytes.
    """
    num_bytes = 0
    num_tokens = 0
    for row in rows:
        ids = row[row >= 0].tolist()
        num_bytes += len(tokenizer.backend_tokenizer.decode(ids, skip_special_tokens=True).encode())
        num_tokens += len(ids)
    return num_bytes / num_tokens if num_bytes else None


def prompt_ids(tokenizer: Tokenizer, prompt: str, is_chat: bool) -> list[int]:
    """Tokenize a generation prompt. If `is_chat`, format it as a user message with the chat template."""
    if is_chat:
        messages = [{"role": "user", "content": prompt}]
        text = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        return list(tokenizer.encode(text, add_special_tokens=False))
    ids = list(tokenizer.encode(prompt, add_special_tokens=False))
    bos_ids = bos_token_ids(tokenizer)
    return ids if ids[:1] == bos_ids else bos_ids + ids


def bos_token_ids(tokenizer: Tokenizer) -> list[int]:
    """Return `[bos_token_id]` if the tokenizer prepends a BOS token, and [] otherwise."""
    return [tokenizer.bos_token_id] if tokenizer.encode("a")[:1] == [tokenizer.bos_token_id] else []


def eos_token_ids(tokenizer: Tokenizer, model: Any) -> list[int]:
    """Return the EOS token ids of the tokenizer and of the model's generation config."""
    model_eos_ids = getattr(getattr(model, "generation_config", None), "eos_token_id", None)
    ids = [tokenizer.eos_token_id, *(model_eos_ids if isinstance(model_eos_ids, list) else [])]
    return list(dict.fromkeys(token_id for token_id in ids if token_id is not None))


def added_tokens(tokenizer: Tokenizer) -> tuple[str, ...]:
    """Return the tokenizer's added tokens as strings, excluding whitespace-only tokens."""
    return tuple(token.content for token in tokenizer.added_tokens_decoder.values() if token.content.strip())


def eos_token_strings(tokenizer: Tokenizer) -> tuple[str, ...]:
    """Return the end-of-text tokens as strings. A document that ends with one needs no EOS token appended."""
    return tuple(
        token for token in added_tokens(tokenizer) if token == tokenizer.eos_token or token in _BASE_EOS_TOKENS
    )


def chat_template(tokenizer: Tokenizer, has_tools: bool) -> str:
    """Return the chat template. Some tokenizers have a second one for conversations with tools.

    Raises:
        UserError: the tokenizer has several templates, and no default.
    """
    try:
        return str(tokenizer.get_chat_template(tools=[] if has_tools else None))
    except ValueError as error:
        template_names = ", ".join(tokenizer.chat_template)
        raise UserError(
            f"got a tokenizer with the chat templates {template_names}, expected one named default; set"
            " data.chat_template to a Jinja file"
        ) from error


def training_template(tokenizer: Tokenizer, template: str) -> str | None:
    """Return the trl package's variant of a chat template, which marks assistant turns, or None if it has none."""
    template_utils = hub.require("trl.chat_template_utils", "chats")
    tokenizer_copy = copy.copy(tokenizer)
    tokenizer_copy.chat_template = template
    try:
        trl_template: str | None = template_utils.get_training_chat_template(tokenizer_copy)
    except Exception:  # trl renders unknown templates to test them, which can raise any exception
        return None
    return trl_template


def instruction_template(tokenizer: Tokenizer) -> str:
    """Return an Alpaca-style chat template, which needs no special tokens besides BOS and EOS."""
    return ("{{ bos_token }}" if bos_token_ids(tokenizer) else "") + _INSTRUCTION_TEMPLATE


def byte_tokenizer() -> Tokenizer:
    """Return a tokenizer whose ids are the bytes of the UTF-8 text."""
    tokenizers = hub.require("tokenizers", "the byte tokenizer")
    transformers = hub.require("transformers", "the byte tokenizer")
    vocabulary = {f"<0x{byte:02X}>": byte for byte in range(256)}
    backend = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [], byte_fallback=True))
    backend.decoder = tokenizers.decoders.ByteFallback()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend)
