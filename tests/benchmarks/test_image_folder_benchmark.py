"""Smoke test of the benchmark for large image folders."""

import pytest

from benchmarks.speed import image_folder


@pytest.mark.nightly
def test_the_default_is_measured_beside_images_in_memory(capsys):
    image_folder.main(["--quick"])
    table = capsys.readouterr().out
    assert "400 files, in memory" in table and "400 files, default" in table
