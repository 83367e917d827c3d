"""A run whose stored configuration lacks the encoding of its data resumes once `data.encoding` names it."""

import json

import pytest
from support.commands import main


@pytest.mark.slow
def test_a_run_that_read_cp1252_without_naming_it_resumes_with_data_encoding(job, capsys):
    rows = "".join(f"{row}.5,{['Bär', 'Löwe'][row % 2]}\n" for row in range(40))
    (job / "t.csv").write_text(f"Größe,label\n{rows}", "cp1252")
    train = ["train", "small.yaml", "data={name: table, path: t.csv, batch_size: 4}", "run.dir=run", "--workers=1"]
    assert main([*train, "train.steps=4", "data.encoding=cp1252"]) == 0
    stored = job / "run" / "config.resolved.yaml"
    stored.write_text(stored.read_text().replace("encoding: cp1252", "encoding: null"))  # as 0.12.0 stored it
    capsys.readouterr()
    assert main([*train, "train.steps=8", "--resume=auto"]) == 2
    assert "set data.encoding to the file's encoding, such as cp1252" in capsys.readouterr().err
    assert main([*train, "train.steps=8", "data.encoding=cp1252", "--resume=auto"]) == 0
    assert "train.steps changes from 4 to 8" in "".join(capsys.readouterr())
    assert json.loads((job / "run" / "final" / "summary.json").read_text())["steps"] == 8
