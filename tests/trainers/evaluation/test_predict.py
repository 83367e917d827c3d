"""`gosgd predict` writes one row per sample, and the confusion matrices agree with these rows."""

import io
import re
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from sklearn.metrics import confusion_matrix, log_loss
from support.single_worker import train

from gosgd.launch.cli.main import main
from gosgd.launch.experiments.report import charts, page
from gosgd.launch.experiments.report.class_tables import class_table
from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.run_reader import read_all
from gosgd.trainers.evaluation.confusion_matrix import ConfusionMatrix

LINEAR = "model={name: mlp, hidden: []}"
TABLE = ["data={name: table, path: rows.csv, test_path: rows.csv, batch_size: 4, eval_batch_size: 7}", LINEAR]
ROWS = pd.DataFrame({"size": np.arange(30) * 7 % 11 + 0.125, "city": ["Lyon", "Nice"] * 15, "kind": [*"abcab"] * 6})


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ROWS.to_csv("rows.csv", index=False)


def predict(*arguments):
    assert main(["predict", "run", *arguments, "--out", "out.csv"]) == 0
    return pd.read_csv("out.csv")


def test_predictions_match_run_metrics_and_confusion_matrix(capsys):
    run = train("digits", *TABLE)
    found = predict("rows.csv", "--probabilities")
    assert (found.prediction == ROWS.kind).mean() == run.summary["accuracy"]
    shares = found.filter(like="probability_").to_numpy()
    assert log_loss(ROWS.kind, shares / shares.sum(1, keepdims=True)) == pytest.approx(run.summary["loss"], rel=1e-4)

    expected = confusion_matrix(ROWS.kind, found.prediction)
    assert main(["evaluate", "run", "--confusion", "matrix.csv"]) == 0
    assert pd.read_csv("matrix.csv").filter(like="predicted_").to_numpy().tolist() == expected.tolist()
    of_b = f"b 12 {expected[1, 1] / 12:.2%} {' '.join(map(str, expected[1]))}"
    report = re.sub("<.*?>", " ", page.render_html(read_all([run.path]), []))
    assert of_b in " ".join(capsys.readouterr().out.split()) and of_b in " ".join(report.split())


def test_per_class_table_lists_only_worst_classes_when_there_are_many():
    counts = Counter({(label, label): 3 for label in range(999)}) + Counter({(500, 7): 1})
    rows = class_table(ConfusionMatrix([f"c{label}" for label in range(1000)], counts)).rows
    assert (len(rows), rows[1]) == (21, ["c500", "4", "75.00%", "c7 (1)"])


def test_training_and_held_out_loss_are_plotted_on_same_axes():
    run = train("digits", *TABLE, "run.eval_every=1", "run.log_every=1")
    (figure,) = charts.draw_chart("losses", group_runs(read_all([run.path])))
    curves = [list(line.get_ydata()) for line in figure.axes[0].get_lines()]
    assert [line["test_loss"] for line in run.metrics] in curves
    assert [line["loss"] for line in run.worker_metrics[0]] in curves


def test_predict_accepts_file_format_different_from_training_file(capsys):
    Path("rows.csv").write_text("a title\nand more\n" + ROWS.to_csv(index=False))
    train("digits", *TABLE, "data.skip_rows=2")
    expected = predict("rows.csv").probability.tolist()
    Path("rows.csv").unlink()
    new = ROWS[["city", "size"]]
    pd.concat([new] * 600, ignore_index=True).to_parquet("long.parquet")
    long = predict("long.parquet", "data.eval_batch_size=1000")
    np.testing.assert_allclose(long.probability, expected * 600, atol=1e-5)
    assert long.row.tolist() == list(range(1, 18_001))
    new[1:3].to_csv("german.csv", sep=";", decimal=",", index=False)
    assert main(["predict", "run", "german.csv"]) == 2  # ambiguous: the comma in 7,125 could separate thousands
    assert main(["predict", "run", "german.csv", "data.decimal=comma"]) == 0
    printed = pd.read_csv(io.StringIO(capsys.readouterr().out))
    np.testing.assert_allclose(printed.probability, expected[1:3], atol=1e-5)


@pytest.mark.parametrize(
    ("decimal", "text", "is_doubtful"),
    [
        (".", "size,city\n1.150,Lyon\n", False),
        (".", "size\tcity\n1.150\tLyon\n", False),
        (",", "size;city\n1,150;Lyon\n", False),
        (".", "size;city\n1.150;Lyon\n", True),
        (".", "size\tcity\n1,150\tLyon\n", True),
        (",", 'size,city\n"1,150",Lyon\n', True),
        (",", "size\tcity\n1.150\tLyon\n", True),
    ],
    ids=range(7),
)
@pytest.mark.slow
def test_an_ambiguous_number_in_a_file_from_another_locale_is_reported(decimal, text, is_doubtful, capsys):
    rows = ROWS.assign(size=ROWS["size"] * 4)
    rows.to_csv("rows.csv", sep=";" if decimal == "," else ",", decimal=decimal, index=False)
    train("digits", *TABLE)
    Path("new.csv").write_text(text)
    predict("new.csv")
    assert ("150' is ambiguous" in capsys.readouterr().err) == is_doubtful


def test_csv_output_escapes_spreadsheet_formulas():
    ROWS.assign(kind=["=1+1", "-1"] * 15).to_csv("rows.csv", index=False)
    train("digits", *TABLE, "train.steps=30")
    ROWS[:2].assign(**{"@note": ["+cmd", "café"], "prediction": 5}).to_csv("new.csv", index=False)
    found = predict("new.csv")
    assert (found.prediction.tolist(), found["'@note"].tolist()) == (["'=1+1", "-1"], ["'+cmd", "café"])
    assert Path("out.csv").read_text().startswith("\ufeff")


@pytest.mark.parametrize(
    ("text", "arguments", "code", "says"),
    [
        (
            "size,city\n" + "1,Lyon\n" * 20_000 + "x,Lyon\n",
            ["data.eval_batch_size=9999"],
            2,
            "csv:20002: column 'size'",
        ),
        ("age,city,kind\n1,Lyon,a\n", [], 2, "expected one called 'size'"),
        ("size,city\n1e300,Lyon\n", [], 2, "got NaN or infinity from the model for sample 1"),
        ("size,city\n1,Lyon\n", ["data.normalize=false"], 2, "expected one of data.delimiter"),
        ("size,city\n1,Lyon\n", ["--out", "new.csv"], 2, "which is the input"),
        ("size,city\n1,Lyon\n", ["--best"], 2, "expected a run with train.monitor"),
        ("size,city\n,Lyon\n", [], 0, "imputed 1 missing value"),
        ("size,city\n1,Lyon\n,\n2,Nice\n", [], 0, "skipped 1 empty row"),
        ("1,Lyon\n", [], 0, "matched by position"),
    ],
    ids=range(9),
)
@pytest.mark.slow
def test_bad_input_is_reported_and_failed_predict_writes_no_output(text, arguments, code, says, capsys):
    train("digits", *TABLE)
    Path("new.csv").write_text(text)
    assert main(["predict", "run", "new.csv", "--out", "out.csv", *arguments]) == code
    assert says in capsys.readouterr().err
    assert Path("out.csv").exists() == (code == 0)


def test_images_keep_their_order_and_a_corrupt_one_has_no_prediction(capsys):
    for colour in ("blue", "red"):
        Path("images", colour).mkdir(parents=True)
        for number in range(3):
            Image.new("RGB", (9, 5), colour).save(f"images/{colour}/{number}.png")
    train("digits", "data={name: image_folder, root: images, size: 4, batch_size: 4, eval_batch_size: 2}", LINEAR)
    Path("images/blue/1.png").write_text("damaged")
    found = predict("images/red/2.png", "images/blue").fillna({"prediction": ""})
    assert found.file.tolist() == ["images/red/2.png", *(f"images/blue/{number}.png" for number in range(3))]
    assert found.prediction.tolist() == ["red", "blue", "", "blue"]
    assert "no prediction for 1 damaged image" in capsys.readouterr().err


def test_best_model_is_usable_without_final_model():
    monitor = "train.monitor={metric: loss, mode: min}", "data.held_out=test", "run.allow=selection_on_test_data"
    run = train("digits", *TABLE, *monitor, "run.eval_every=1", "train.steps=12", "optimizer.lr=3")
    best = min(run.metrics, key=lambda line: line["test_loss"])
    assert best["test_loss"] < run.summary["loss"]
    shutil.rmtree("run/final")
    assert run.evaluate(best=True)["loss"] == best["test_loss"]
    assert main(["evaluate", "run", "--best"]) == 0
    shares = run.load_model(best=True)(run.preprocess(ROWS)).detach().softmax(1).numpy()
    assert log_loss(ROWS.kind, shares) == pytest.approx(best["test_loss"])
    np.testing.assert_allclose(predict("rows.csv", "--best").probability, shares.max(1), atol=1e-5)
