"""The plot of `gosgd consensus`."""

import pytest

from gosgd.launch.cli.main import main


def test_legend_value_matches_mean_of_plotted_curve(tmp_path, monkeypatch):
    pyplot = pytest.importorskip("matplotlib.pyplot")
    figures, close = [], pyplot.close
    monkeypatch.setattr(pyplot, "close", figures.append)
    options = "--methods ring --rhos 1 --workers 6 --dim 20 --variance 3 --steps 40 --repeats 2"
    assert main(["consensus", *options.split(), "--plot", str(tmp_path / "plot.png")]) == 0
    close(figures[-1])
    curve = figures[-1].axes[0].lines[0]
    steps, errors = curve.get_data()
    assert errors[steps > 20].mean() == pytest.approx(float(curve.get_label().split()[-1]), rel=1e-3)


def test_pdf_has_fonts_that_publishers_accept(tmp_path):
    pytest.importorskip("matplotlib")
    options = "--methods ring --rhos 1 --workers 4 --dim 5 --steps 10 --repeats 2"
    assert main(["consensus", *options.split(), "--plot", str(tmp_path / "plot.pdf")]) == 0
    pdf = (tmp_path / "plot.pdf").read_bytes()
    assert b"/FontFile2" in pdf and b"/Type3" not in pdf
