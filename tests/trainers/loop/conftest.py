import pytest
from support.loop_jobs import write_jobs


@pytest.fixture(autouse=True)
def jobs_in_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_jobs(tmp_path)
