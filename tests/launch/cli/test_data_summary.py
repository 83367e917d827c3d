"""The launcher prints a summary of the loaded dataset."""

from gosgd.launch.cli.main import main


def test_launcher_prints_dataset_summary_once(job, capsys):
    (job / "rows.csv").write_text("".join(f"{row / 2},{row % 3},{'aA'[row % 2]}\n" for row in range(40)))
    data = "data={name: table, path: rows.csv, batch_size: 4}"
    assert main(["train", "small.yaml", data, "model={name: mlp}", "--dry-run"]) == 0
    summary, warning = capsys.readouterr().err.splitlines()
    assert summary == "gosgd: data: rows.csv (no header): 40 rows, 2 features, 2 classes in column 2 (A, a)"
    assert warning.startswith("gosgd: warning: the classes 'A' and 'a' differ only in case")
