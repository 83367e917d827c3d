"""Time and peak memory for reading a corpus of JSON Lines and tokenizing it into the cache.

The documents are 200 to 4,000 characters of Python's manual. The chats have one to three questions and answers, each
with 20 to 400 characters of it. Each measurement has a process of its own and an empty cache. The process first reads a
small corpus, so that the libraries are loaded; the peak is the memory above that state. The corpus is then opened
again, as a worker opens it. Processor time includes all threads of the tokenizer.
"""

import json
import multiprocessing
import os
import random
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

from benchmarks.common import command_line, peak_memory, report
from gosgd.trainers.data.text.corpus.cache import CACHE_DIR_ENV_VAR
from gosgd.trainers.data.text.text_dataset import TextConfig, text
from gosgd.trainers.hub.tokenizer import BYTE_TOKENIZER_NAME

_SMALL_BYTES = 20_000
_DOCUMENT_CHARACTERS = (200, 4000)
_MESSAGE_CHARACTERS = (20, 400)
_CORPORA = ("bytes", "text", "chats")


def write_corpus(path: Path, size: int, has_chats: bool) -> int:
    """Write rows until the file has `size` bytes, and return their number."""
    manual = "".join(topics.values())
    choice = random.Random(0)

    def excerpt(shortest: int, longest: int) -> str:
        length = choice.randint(shortest, longest)
        start = choice.randrange(len(manual) - length)
        return manual[start : start + length]

    def row() -> dict[str, Any]:
        if not has_chats:
            return {"text": excerpt(*_DOCUMENT_CHARACTERS)}
        roles = ["user", "assistant"] * choice.randint(1, 3)
        return {"messages": [{"role": role, "content": excerpt(*_MESSAGE_CHARACTERS)} for role in roles]}

    rows = 0
    with path.open("wb") as file:
        while file.tell() < size:
            file.write(json.dumps(row()).encode() + b"\n")
            rows += 1
    return rows


def _read(path: Path, tokenizer: str) -> dict[str, float]:
    before = peak_memory.reset()
    began, processor_began = time.perf_counter(), time.process_time()
    text(TextConfig(path=str(path), tokenizer=tokenizer))
    return {
        "seconds": time.perf_counter() - began,
        "processor_seconds": time.process_time() - processor_began,
        "peak_bytes": peak_memory.peak() - before,
    }


def _measure_here(small: Path, path: Path, tokenizer: str) -> dict[str, dict[str, float]]:
    with tempfile.TemporaryDirectory(dir=path.parent) as cache:
        os.environ[CACHE_DIR_ENV_VAR] = cache
        _read(small, tokenizer)
        first = _read(path, tokenizer)
        return {"first": first, "cached": _read(path, tokenizer)}


def measure(folder: Path, corpus: str, tokenizer: str, megabytes: int, rounds: int) -> dict[str, Any]:
    """Return the measurements for one corpus."""
    small, path = folder / "small.jsonl", folder / "corpus.jsonl"
    write_corpus(small, _SMALL_BYTES, corpus == "chats")
    rows = write_corpus(path, megabytes * 10**6, corpus == "chats")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["gosgd.trainers.data"])
    runs = []
    for turn in range(rounds):
        report.progress(f"{corpus}, {megabytes:,} MB: round {turn + 1} of {rounds}")
        with ProcessPoolExecutor(1, context) as process:
            runs.append(process.submit(_measure_here, small, path, tokenizer).result())
    return {"corpus": corpus, "rows": rows, "tokenizer": tokenizer, "file_bytes": path.stat().st_size, "runs": runs}


def show(results: list[dict[str, Any]]) -> None:
    """Print the table."""
    lines = []
    for one in results:
        for reading in ("first", "cached"):
            runs = [run[reading] for run in one["runs"]]
            times = [report.spread(run[name] for run in runs).text(2) for name in ("processor_seconds", "seconds")]
            peak = max(run["peak_bytes"] for run in runs)
            size = [f"{one['rows']:,}", f"{one['file_bytes'] / 1e6:,.0f}"]
            lines.append([one["corpus"], *size, reading, *times, f"{peak / 1e6:.0f}"])
    print(report.table(["corpus", "rows", "file, MB", "reading", "processor, s", "wall, s", "peak, MB"], lines))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("speed.corpora", __doc__)
    sizes = command_line.wholes(1)
    parser.add_argument(
        "--bytes-mb", type=sizes, default="100,1000", help="sizes of the corpora that are read as bytes"
    )
    parser.add_argument("--tokenizer-mb", type=sizes, default="10,40", help="sizes of the corpora for --tokenizer")
    parser.add_argument("--tokenizer", default="distilbert/distilgpt2", help="name on the Hub, or folder")
    parser.add_argument("--chat-mb", type=sizes, default="2,20", help="sizes of the corpora of chats")
    parser.add_argument(
        "--chat-tokenizer", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="one with a chat template"
    )
    parser.add_argument(
        "--corpora", type=command_line.some_of(_CORPORA), default=",".join(_CORPORA), help="the kinds to measure"
    )
    parser.add_argument("--rounds", type=command_line.COUNT, default=3)
    given, found = command_line.begin(parser, arguments, bytes_mb="1", tokenizer_mb="1", chat_mb="1", rounds=1)
    settings = {
        "bytes": (BYTE_TOKENIZER_NAME, given.bytes_mb),
        "text": (given.tokenizer, given.tokenizer_mb),
        "chats": (given.chat_tokenizer, given.chat_mb),
    }
    results = []
    with command_line.mistakes(parser), tempfile.TemporaryDirectory(prefix="gosgd-corpora-") as folder:
        for corpus in given.corpora.split(","):
            tokenizer, megabytes = settings[corpus]
            for size in megabytes.split(","):
                results.append(measure(Path(folder), corpus, tokenizer, int(size), given.rounds))
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
