"""Language modelling datasets from local files or the Hugging Face Hub. The default is Python's stdlib source."""

import dataclasses
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

from gosgd.configs.schema_base import Field
from gosgd.trainers.data.base import DATA, Data
from gosgd.trainers.data.files.formats import Format, data_suffix, format_by_name
from gosgd.trainers.data.files.text_file import Encoding
from gosgd.trainers.data.summary_line import join_with_and, pluralize, validation_note
from gosgd.trainers.data.text.conversations import ConversationData, Conversations
from gosgd.trainers.data.text.corpus import cache, local_files
from gosgd.trainers.data.text.corpus.beginning import preview_documents
from gosgd.trainers.data.text.corpus.chats.chat_tokens import INSTRUCTION_TEMPLATE, NO_TEMPLATE, TOKENIZER_TEMPLATE
from gosgd.trainers.data.text.corpus.corpus_file import CorpusFile
from gosgd.trainers.data.text.corpus.document_types import ReadOptions, ReadStats, describe_unused
from gosgd.trainers.data.text.corpus.hub_dataset import HubSplit
from gosgd.trainers.data.text.corpus.local_files import HELD_OUT_SPLITS, LocalFiles
from gosgd.trainers.data.text.corpus.tokenizing import tokenize_documents
from gosgd.trainers.data.text.text_sequences import TextData
from gosgd.trainers.data.text.token_sequences import NextTokenConfig, map_file
from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.hub import tokenizer as tokenizers
from gosgd.trainers.hub.tokenizer import BYTE_TOKENIZER_NAME, Tokenizer
from gosgd.utils.errors import UserError

_DEFAULT_TEXT_CONTEXT = 512
_DEFAULT_CHAT_CONTEXT = 2048
_MIN_BATCHES = 8
"""The default context length is reduced until a small corpus yields at least this many batches per epoch."""

Source = LocalFiles | HubSplit


class TextConfig(NextTokenConfig):
    """Options of a corpus of text or conversations."""

    name: Literal["text"] = "text"
    path: str | None = Field(
        default=None,
        min_length=1,
        description="file, folder or pattern of text, JSON Lines, Parquet or CSV, or a data set on the Hub; null:"
        " modules of the Python standard library, which differ slightly between Python versions",
    )
    column: str | None = Field(
        default=None,
        min_length=1,
        description="column with the text, the chat or the answer; null: `text`, else `messages`, else those of a known"
        " format such as Alpaca",
    )
    prompt_column: str | None = Field(
        default=None, min_length=1, description="column with the prompt, whose answer is in `column`"
    )
    tokenizer: str | None = Field(
        default=None,
        min_length=1,
        description="tokenizer: a Hub name, a folder, a tokenizer.json or `bytes`; null: the pretrained model's"
        " tokenizer, else bytes",
    )
    context: int | None = Field(  # type: ignore[assignment]
        default=128,
        ge=1,
        description="sequence length in tokens; null: 512 for text and 2048 for chats, or fewer if the tokenizer's"
        " model or a small corpus needs it",
    )
    separator: str | None = Field(
        default=None,
        description="separator between documents; null: the tokenizer's EOS token, and for bytes a line feed unless"
        " the document ends with one",
    )
    chat_template: str | None = Field(
        default=None, min_length=1, description="Jinja file that formats chats; null: the tokenizer's template"
    )
    format: Format | None = Field(
        default=None, description="file format; null: detected from each file's content and name"
    )
    encoding: Encoding | None = Field(
        default=None, description="encoding of the text files, such as cp1252 or utf-16; null: UTF-8"
    )
    subset: str | None = Field(default=None, description="configuration of a data set on the Hub; null: its default")
    split: str = Field(default="train", min_length=1, description="training split of a data set on the Hub")
    trust_remote_code: bool = Field(default=False, description="run the Python code that comes with the tokenizer")


class _Corpus(NamedTuple):
    name: str
    arrays: cache.Arrays
    account: ReadStats

    @property
    def is_chat(self) -> bool:
        return "index" in self.arrays

    def describe(self) -> str:
        stats = self.account
        documents = pluralize(stats.documents, "conversation" if self.is_chat else "document")
        if stats.is_partial:
            parts = [f"{documents} at the beginning"]
        else:
            parts = [pluralize(stats.files, "file"), documents] if stats.files else [documents]
        if stats.columns:
            noun = "column" if len(stats.columns) == 1 else "columns"
            parts.append(f"{noun} {join_with_and([repr(name) for name in stats.columns])}")
        parts.append(pluralize(len(self.arrays["tokens"]), "token"))
        parts += [f"with {template}" for template in stats.templates if template != TOKENIZER_TEMPLATE]
        return f"{self.name}: {', '.join(parts)}{stats.describe_skipped()}"


@DATA.register(TextConfig)
def text(config: TextConfig) -> Data:
    """Load a text or chat dataset. It is tokenized on first use, and the tokens are cached on disk."""
    return _build_data(config, is_partial=False)


def text_preview(config: TextConfig) -> Data:
    """Load a corpus for `gosgd preview`, not for training: only its start is read, unless its tokens are cached."""
    return _build_data(config, is_partial=True)


def _build_data(config: TextConfig, is_partial: bool) -> Data:
    as_bytes = config.tokenizer in (None, BYTE_TOKENIZER_NAME)
    options = ReadOptions(
        config.column, config.encoding, config.format, as_bytes, config.prompt_column, is_partial=is_partial
    )
    if config.path is None:
        source: Source = _stdlib_corpus()
    else:
        source = _find_source("data.path", config.path, config, options)
    source, test_source = _train_and_test_sources(source, config, options)
    tokenizer = _load_tokenizer(config)
    train = _load_corpus(source, config, options, tokenizer)
    if test_source is None and isinstance(source, HubSplit):
        candidates = [split for split in HELD_OUT_SPLITS if split in train.account.splits and split != source.split]
        test_source = dataclasses.replace(source, split=candidates[0]) if candidates else None
    test = None if test_source is None else _load_corpus(test_source, config, options, tokenizer)
    if test is not None and test.is_chat != train.is_chat:
        raise UserError(
            f"got plain text in one of {train.name} and {test.name} and conversations in the other, expected the same"
            " kind in the training and held-out data"
        )

    if train.is_chat:
        data = _conversation_data(config, train, test, tokenizer)
    else:
        data = _text_data(config, train, test, tokenizer)
    if tokenizer is not None:
        data.tokenizer = tokenizer
        target_rows = (row for _, targets in data.test_batches() for row in targets)
        data.bytes_per_token = tokenizers.bytes_per_token(tokenizer, target_rows)
    data.summary = _format_summary(config, data, train, test)
    warnings = (test.account.warnings if test else {}) | train.account.warnings
    all_stats = [train.account] if test is None else [train.account, test.account]
    chat_warnings = [warning for stats in all_stats for warning in stats.describe_chat_warnings()]
    data.warnings = [*warnings.values(), *describe_unused(*all_stats), *chat_warnings, *data.warnings]
    return data


def _format_summary(config: TextConfig, data: Data, train: _Corpus, test: _Corpus | None) -> str:
    (context,) = data.shape
    tokenizer_note = f"tokenizer {config.tokenizer or BYTE_TOKENIZER_NAME}, context {context:,}"
    if (
        config.context is None
        and not train.is_chat
        and context < _context_length(config, data.tokenizer, _DEFAULT_TEXT_CONTEXT)
    ):
        tokenizer_note += " (the corpus is small; see data.context)"
    parts = [train.describe(), tokenizer_note]
    if test is not None:
        parts.append(f"held out: {test.describe()}")
    elif isinstance(data, ConversationData) and not train.account.is_partial and config.held_out == "test":
        num_train, num_test = data.sizes
        parts.append(f"{num_train:,} for training, the last {num_test:,} held out")
    else:
        parts.append(f"held out: the last {100 * config.test_fraction:g} %")
    if config.held_out == "validation":
        parts.append(validation_note(f"the last {100 * config.validation_fraction:g} %"))
    if isinstance(data, ConversationData) and data.truncation_note:
        parts.append(f"too long: {data.truncation_note}")
    if train.account.is_partial or (test is not None and test.account.is_partial):
        parts.append("only the beginning was counted and checked, and --all reads the rest")
    return "; ".join(parts)


def _stdlib_corpus() -> LocalFiles:
    """Return the default corpus: the single-file modules of Python's standard library."""
    folder = Path(sysconfig.get_path("stdlib"))
    files = [folder / f"{name}.py" for name in sorted(sys.stdlib_module_names)]
    return LocalFiles(str(folder), [file for file in files if file.is_file()], "texts")


def _find_source(config_key: str, path: str, config: TextConfig, options: ReadOptions) -> Source:
    if files := local_files.find_files(path, options):
        return files
    local_path = Path(path)
    is_file_name = format_by_name(local_path) != "text" or data_suffix(local_path) in (".txt", ".md")
    if "/" in path and hub.is_repo_id(path) and not is_file_name and not local_path.parent.is_dir():
        return HubSplit(path, config.subset, config.split)
    raise UserError(f"{config_key}: found no file or folder {local_path.expanduser()} (in {Path.cwd()})")


def _train_and_test_sources(source: Source, config: TextConfig, options: ReadOptions) -> tuple[Source, Source | None]:
    """Return the training corpus and any held-out corpus, found through `data.test_path` or the file names."""
    test_source: Source | None = None
    if isinstance(source, LocalFiles) and config.path is not None:
        source, test_source = local_files.split_by_names(source, options)
        test_source = test_source or local_files.find_held_out_siblings(source, options)
    if config.test_path is not None:
        test_source = _find_source("data.test_path", config.test_path, config, options)
    return source, test_source


def _load_tokenizer(config: TextConfig) -> Tokenizer | None:
    if config.tokenizer is None or config.tokenizer == BYTE_TOKENIZER_NAME:
        return None
    tokenizer = tokenizers.load_tokenizer(config.tokenizer, config.trust_remote_code)
    if config.chat_template is not None:
        try:
            tokenizer.chat_template = Path(config.chat_template).expanduser().read_text("utf-8-sig")
        except OSError as error:
            raise UserError(f"data.chat_template: cannot read {config.chat_template} ({error.strerror})") from error
        except UnicodeDecodeError as error:
            raise UserError(
                f"data.chat_template: {config.chat_template} is not UTF-8; convert the file to UTF-8"
            ) from error
    return tokenizer


def _load_corpus(source: Source, config: TextConfig, options: ReadOptions, tokenizer: Tokenizer | None) -> _Corpus:
    if tokenizer is None and isinstance(source, LocalFiles) and source.kind == "file":
        file = CorpusFile(source.paths[0], options)
        if file.is_plain and file.head:  # the file's bytes are the tokens, so map it directly without caching
            file.check_start()
            return _Corpus(source.name, {"tokens": map_file(file.path, np.uint8)}, ReadStats(files=1, documents=1))
    has_template = config.chat_template is not None

    def tokenize(stats: ReadStats) -> Iterator[cache.Arrays]:
        documents = source.documents(options, stats)
        if options.is_partial:
            documents = preview_documents(documents, stats)
        return tokenize_documents(documents, tokenizer, config.separator, has_template, stats)

    full_read_options = dataclasses.asdict(dataclasses.replace(options, is_partial=False))
    cache_key = [source.identity(), full_read_options, config.tokenizer, config.separator, has_template]
    fingerprint = [source.version(), None if tokenizer is None else tokenizers.fingerprint(tokenizer)]
    if options.is_partial:
        arrays, stats = cache.look_up(cache_key, fingerprint) or cache.tokenize_uncached(tokenize)
    else:
        arrays, stats = cache.load_or_tokenize(cache_key, fingerprint, tokenize)
    if "tokens" not in arrays and stats.columns:
        hints = "".join(
            f"; {warning}" for warning in [*stats.describe_chat_warnings()[:1], *describe_unused(stats)[:1]]
        )
        raise UserError(f"data.path: found no row to train on in {source.name}{stats.describe_skipped()}{hints}")
    if "tokens" not in arrays and isinstance(source, LocalFiles) and source.kind == "file":
        raise UserError(f"data.path: got {source.name} without rows or text{stats.describe_skipped()}")
    if "tokens" not in arrays:
        raise UserError(
            f"data.path: found no text files in {source.name}, or only empty ones{stats.describe_skipped()}"
        )
    return _Corpus(source.name, arrays, stats)


def _context_length(config: TextConfig, tokenizer: Tokenizer | None, default_length: int) -> int:
    if config.context is not None:
        return config.context
    if tokenizer is None or config.tokenizer is None:
        return default_length
    return min(default_length, tokenizers.max_context_length(config.tokenizer, tokenizer))


def _text_data(config: TextConfig, corpus: _Corpus, test_corpus: _Corpus | None, tokenizer: Tokenizer | None) -> Data:
    train = corpus.arrays["tokens"]
    if test_corpus is None and corpus.account.is_partial:
        test = train  # placeholder: the test split is the end of the corpus, but only the start was read
    elif test_corpus is None:
        split_index = len(train) - round(config.test_fraction * len(train))
        train, test = train[:split_index], train[split_index:]
    else:
        test = test_corpus.arrays["tokens"]
    if config.held_out == "validation" and not corpus.account.is_partial:
        split_index = len(train) - config.validation_size(len(train))
        train, test = train[:split_index], train[split_index:]
    max_context = max(1, (len(train) - 1) // (_MIN_BATCHES * config.batch_size))
    if corpus.account.is_partial:
        max_context = _DEFAULT_TEXT_CONTEXT
    config = config.model_copy(
        update={"context": _context_length(config, tokenizer, min(_DEFAULT_TEXT_CONTEXT, max_context))}
    )
    return TextData(config, train, test, vocab_size=256 if tokenizer is None else len(tokenizer))


def _conversation_data(config: TextConfig, corpus: _Corpus, test_corpus: _Corpus | None, tokenizer: Tokenizer) -> Data:
    context = _context_length(config, tokenizer, _DEFAULT_CHAT_CONTEXT)
    train = Conversations.of(corpus.arrays)
    if test_corpus is not None:
        test = Conversations.of(test_corpus.arrays)
    elif len(train) < 2:
        raise UserError(
            f"{corpus.name}: got 1 conversation, expected more, because some are held out for testing; add"
            " conversations, or set data.test_path"
        )
    else:
        train, test = train.split(config.test_fraction, context)
    if config.held_out == "validation":
        train, test = train.split(config.validation_fraction, context)
    if INSTRUCTION_TEMPLATE in corpus.account.templates:  # store the fallback template, so that inference uses it too
        tokenizer.chat_template = tokenizers.instruction_template(tokenizer)
    data = ConversationData(
        train,
        test,
        context=context,
        vocab_size=len(tokenizer),
        batch_size=config.batch_size,
        test_tokens=config.test_tokens,
        is_chat=corpus.account.templates != [NO_TEMPLATE],
    )
    if data.is_chat and NO_TEMPLATE in corpus.account.templates:
        data.warnings = [
            *data.warnings,
            f"{corpus.name}: prompts and completions without a system prompt are joined as they are, and the other"
            " rows are in the chat template; set data.chat_template to format all of them",
        ]
    return data
