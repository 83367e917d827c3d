"""Text and token files: targets, coverage and order of the sequences, held-out part, and invalid files."""

import numpy as np
import pytest
import torch
from pydantic import TypeAdapter
from support.batches import take, whole

from gosgd.trainers.data import DATA, build
from gosgd.trainers.data.text import token_sequences

CONFIG = TypeAdapter(DATA.field())


def built(**options):
    return build(CONFIG.validate_python(options))


def token_file(path, count, dtype="uint16", vocab_size=None):
    """Write a token file with the ids 0, 1, ..., vocab_size - 1, 0, 1, ..., and return its path."""
    (np.arange(count) % (vocab_size or count)).astype(dtype).tofile(path)
    return str(path)


def test_default_corpus_is_python_standard_library():
    data, again = (built(name="text", context=64, batch_size=4) for _ in range(2))
    assert (data.task, data.shape, data.classes, data.bytes_per_token) == ("language_model", (64,), 256, 1.0)
    inputs, targets = next(data.batches(rank=0, world_size=2, seed=0))
    assert inputs.shape == targets.shape == (4, 64) and inputs.dtype == targets.dtype == torch.int64
    assert torch.equal(inputs[:, 1:], targets[:, :-1]) and targets.is_contiguous()
    held_out = whole(data.test_batches())[0]
    assert held_out.numel() == 65536 and torch.equal(held_out, whole(again.test_batches())[0])
    assert b"import" in bytes(held_out.flatten().tolist())
    assert len(whole(data.test_batches(10))[0]) == 10


@pytest.mark.parametrize("most_shuffled", [2**20, 7])
def test_epoch_sequences_are_partitioned_across_workers(tmp_path, monkeypatch, most_shuffled):
    """Every sequence is used once per epoch, even if a large file is shuffled in chunks."""
    monkeypatch.setattr(token_sequences, "_MAX_SHUFFLE_SIZE", most_shuffled)
    data = built(name="tokens", path=token_file(tmp_path / "ids", 1000), context=10, batch_size=3, test_fraction=0.159)
    streams = [data.batches(rank=rank, world_size=2, seed=0, sampling="sharded") for rank in range(2)]
    assert {stream.steps_per_epoch for stream in streams} == {84 // 2 // 3 if most_shuffled > 84 else 12}
    first, second = (whole(batch for stream in streams for batch in take(stream, 12))[0][:, 0] for _ in range(2))
    assert len(set(first.tolist())) == 72 and set((first % 10).tolist()) == {0}
    assert set((second % 10).tolist()) != {0}, "the next epoch cuts the text at other positions"
    assert whole(data.test_batches())[0].min() >= 841


def test_every_worker_draws_from_the_whole_text_over_the_epochs(tmp_path, monkeypatch):
    monkeypatch.setattr(token_sequences, "_MAX_SHUFFLE_SIZE", 21)  # four chunks for two workers
    data = built(name="tokens", path=token_file(tmp_path / "ids", 1000), context=10, batch_size=3, test_fraction=0.159)
    stream = data.batches(rank=0, world_size=2, seed=0, sampling="sharded")
    starts = whole(take(stream, 20 * stream.steps_per_epoch))[0][:, 0]
    assert len(set((starts // 10).tolist())) == 84


def test_unsharded_or_restarted_workers_start_at_different_file_offsets(tmp_path, monkeypatch):
    """If all workers and restarts began at the first chunk, a job shorter than an epoch would never use the others."""
    monkeypatch.setattr(token_sequences, "_MAX_SHUFFLE_SIZE", 7)  # twelve chunks
    data = built(name="tokens", path=token_file(tmp_path / "ids", 1000), context=10, batch_size=3, test_fraction=0.159)

    def first_part(rank, world_size, **reader):
        inputs, _ = next(data.batches(rank=rank, world_size=world_size, seed=0, **reader))
        return int(inputs[0, 0]) // 10 % 12

    assert {first_part(rank, 2, sampling="sharded") for rank in range(2)} == {0}
    assert len({first_part(rank, 8) for rank in range(8)}) > 2
    assert len({first_part(0, 2, sampling="sharded", incarnation=life) for life in range(1, 9)}) > 2


@pytest.mark.parametrize("sampling", ["independent", "sharded"])
def test_batch_iterator_resumes_at_exact_batch(tmp_path, sampling):
    data = built(name="tokens", path=token_file(tmp_path / "ids", 2000), context=16, batch_size=4)
    stream, other = (data.batches(rank=rank, world_size=2, seed=1, sampling=sampling) for rank in range(2))
    seen = whole(take(stream, stream.steps_per_epoch - 2))[0]
    state, following = stream.state_dict(), whole(take(stream, 6))[0]
    resumed = data.batches(rank=0, world_size=2, seed=1, sampling=sampling)
    resumed.load_state_dict(state)
    assert torch.equal(whole(take(resumed, 6))[0], following)
    assert not torch.equal(whole(take(other, stream.steps_per_epoch - 2))[0], seen)


def test_16_and_32_bit_token_files_load_with_optional_held_out_file(tmp_path):
    for dtype, count, vocab_size in (("uint16", 600, 50), ("uint32", 600, 50), ("uint32", 70_000, None)):
        path = token_file(tmp_path / "train.bin", count, dtype, vocab_size)
        token_file(tmp_path / "val.bin", 300, dtype, 40)
        data = built(name="tokens", path=path, context=8, batch_size=2)
        assert (data.classes, data.bytes_per_token) == (vocab_size or count, None), dtype
        assert whole(data.test_batches())[0].max() == 39 and len(whole(data.test_batches())[0]) == 37
    assert built(name="tokens", path=path, vocab_size=100_000).classes == 100_000


def test_text_files_are_concatenated_in_order_excluding_run_directories(tmp_path):
    files = {"b/c.txt": b"3", "a.txt": b"1", "b.txt": b"2", ".git/x": b"no", "image": b"\0" * 9}
    files |= {"runs/mine/config.resolved.yaml": b"no", "runs/mine/workers/0/metrics.jsonl": b"no"}
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True, parents=True)
        (tmp_path / name).write_bytes(content * 50)
    inputs = whole(built(name="text", path=str(tmp_path), context=5, test_fraction=0.2).train_eval_batches())[0]
    assert bytes(dict.fromkeys(inputs.flatten().tolist())) == b"1\n32"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"name": "text", "path": "missing"}, "found no file or folder missing .in .*"),
        ({"name": "text", "path": "empty"}, "found no text files in empty"),
        ({"name": "text", "path": "short"}, "got 90 tokens for training, expected more than data.context = 128; lower"),
        ({"name": "text", "path": "short", "context": 20}, "got 10 tokens held out, expected more than"),
        ({"name": "tokens", "path": "missing"}, "found no file missing .*expected token ids such as train.bin"),
        ({"name": "tokens", "path": "odd"}, "odd: got 1,001 bytes, expected a multiple of 2: token ids of type uint16"),
        ({"name": "tokens", "path": "wide"}, "wide: got token ids of 64 bits, expected 16 or 32"),
        ({"name": "tokens", "path": "ids", "vocab_size": 49}, "token id 49, expected ids below data.vocab_size = 49"),
        ({"name": "tokens", "path": "large"}, "data.vocab_size: got null for a file above 1 GiB, expected a number"),
    ],
)
def test_invalid_text_is_reported_with_a_fix(tmp_path, monkeypatch, options, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "empty").mkdir()
    (tmp_path / "short").write_bytes(b"a" * 100)
    (tmp_path / "odd").write_bytes(b"a" * 1001)
    token_file(tmp_path / "ids", 2000, vocab_size=50)
    token_file(tmp_path / "wide", 2000, "int64", vocab_size=50)
    with (tmp_path / "large").open("wb") as file:
        file.truncate(2**31)
    with pytest.raises(ValueError, match=message):
        built(**options)
