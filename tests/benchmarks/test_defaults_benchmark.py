"""The benchmark of default settings runs at a small size."""

import json

import pytest

from benchmarks.accuracy import defaults

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def test_downpour_learns_by_default_but_not_with_summed_updates(tmp_path, capfd):
    defaults.main(["--quick", f"--out={tmp_path / 'runs'}", f"--json={tmp_path / 'out.json'}"])
    one_worker, default, summed = (
        row["accuracy"] for row in json.loads((tmp_path / "out.json").read_text())["results"]
    )
    assert summed < 0.5 < one_worker < default + 0.02
    assert f"| downpour | {100 * default:.1f} |" in capfd.readouterr().out
