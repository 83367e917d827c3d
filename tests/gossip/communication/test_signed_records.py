"""Signed records in an unauthenticated store: only records signed with the job's key are accepted."""

import os
import stat
import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.remote_objects import until
from torch.distributed import HashStore

from gosgd.gossip.communication.store.signed_records import SECRET_ENV, Records, job_key, secret_file, sign, verify

JOB = {SECRET_ENV: "a secret of some length", "TORCHELASTIC_RUN_ID": "1", "MASTER_ADDR": "here", "MASTER_PORT": "29500"}
KEY = job_key(JOB)

json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=6,
)


@given(st.text(), json_values)
def test_sign_and_verify_round_trip(name, value):
    assert verify(KEY, name, sign(KEY, name, value)) == value


@given(st.binary(max_size=200))
def test_unsigned_bytes_are_rejected(record):
    with pytest.raises(ValueError, match="wrong signature"):
        verify(KEY, "directory", record)


@given(st.text(max_size=20), st.integers(0), st.integers(1, 255))
def test_record_with_any_modified_byte_is_rejected(value, place, change):
    record = bytearray(sign(KEY, "directory", value))
    record[place % len(record)] ^= change
    with pytest.raises(ValueError, match="wrong signature"):
        verify(KEY, "directory", bytes(record))


@pytest.mark.parametrize(
    "other",
    [{SECRET_ENV: "another secret, also long"}, {"TORCHELASTIC_RUN_ID": "2"}, {"MASTER_PORT": "29501"}],
    ids=lambda other: next(iter(other)),
)
def test_record_signed_by_another_job_is_rejected(other):
    with pytest.raises(ValueError, match="wrong signature"):
        verify(KEY, "directory", sign(job_key({**JOB, **other}), "directory", "/there"))


def test_record_signed_under_another_name_is_rejected():
    with pytest.raises(ValueError, match="wrong signature"):
        verify(KEY, "0/directory", sign(KEY, "1/directory", "/there"))


def test_get_logs_forged_record_and_waits_for_valid_one(caplog):
    store = HashStore()
    mine = Records(store, KEY)
    store.set("directory", b'forged\n"/evil"')

    def put_once_the_forged_one_was_seen():
        until(lambda: caplog.records)
        mine.put("directory", "/dev/shm/mine")

    later = threading.Thread(target=put_once_the_forged_one_was_seen)
    later.start()
    assert mine.get("directory", 30.0) == "/dev/shm/mine"
    later.join()
    assert [record.message for record in caplog.records] == [
        "rendezvous store: record 'directory' is ignored: got a record with a wrong signature, expected one signed with"
        " this job's secret"
    ]


@pytest.mark.parametrize(
    ("found", "complaint"), [(None, "none was written"), (b"forged", "have a wrong signature; expected all workers")]
)
def test_get_times_out_without_valid_record(found, complaint):
    store = HashStore()
    if found:
        store.set("directory", found)
    with pytest.raises(TimeoutError, match=complaint):
        Records(store, KEY).get("directory", 0.2)


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.delenv(SECRET_ENV, raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    before = os.umask(0)
    yield tmp_path
    os.umask(before)


def test_default_secret_is_generated_with_owner_only_permissions(home):
    first = job_key({})
    assert job_key({}) == first
    assert stat.S_IMODE(secret_file().stat().st_mode) == 0o600
    assert {stat.S_IMODE(folder.stat().st_mode) for folder in secret_file().parents[:2]} == {0o700}
    assert [path.name for path in secret_file().parent.iterdir()] == ["secret"]


def test_concurrent_first_calls_generate_same_secret(home):
    keys = []
    threads = [threading.Thread(target=lambda: keys.append(job_key({}))) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(keys) == 8
    assert len(set(keys)) == 1


def test_insecure_or_unusable_secret_is_rejected(home, monkeypatch):
    job_key({})
    secret_file().chmod(0o640)
    with pytest.raises(ValueError, match=r"readable by others.*expected a file that you own with mode 0600"):
        job_key({})
    secret_file().rename(home / "elsewhere")
    secret_file().symlink_to(home / "elsewhere")
    with pytest.raises(ValueError, match=f"cannot be created or read.*set {SECRET_ENV} instead"):
        job_key({})
    secret_file().unlink()
    secret_file().touch(mode=0o600)
    with pytest.raises(ValueError, match="or invalid, expected a file"):
        job_key({})
    monkeypatch.setenv("XDG_STATE_HOME", "/proc/nowhere")
    with pytest.raises(ValueError, match=f"set {SECRET_ENV} instead"):
        job_key({})
    with pytest.raises(ValueError, match=f"got {SECRET_ENV} with 5 characters, expected at least 16"):
        job_key({SECRET_ENV: "short"})
