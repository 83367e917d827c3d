"""Price columns are read as numbers, unless their currency or decimal separator is ambiguous."""

import pandas as pd
import pytest
from test_data_table_files import in_empty_folder, saved  # noqa: F401 (a fixture)

from gosgd.trainers.data.tables.options import TableConfig
from gosgd.trainers.data.tables.reading import open_features, read_table
from gosgd.utils.errors import UserError

VALUES = [555.25 * row - 2000 for row in range(20)]
DOLLARS = [f"${value:.2f}" for value in VALUES]


def csv(cells, name="t.csv", sep=","):
    return saved(pd.DataFrame({"cost": cells, "price": cells}).to_csv(index=False, sep=sep), name)


def read(path, **options):
    return read_table(TableConfig(path=path, target_type="numbers", **options))


@pytest.mark.parametrize(
    ("positive", "negative", "sep"),
    [
        ("${}", "-${}", ","),
        ("£ {}", "£ -{}", "\t"),
        ("US${}", "(US${})", ","),
        ("$ {}", "$ ({})", ","),
        ("{}\xa0€", "-{}\xa0€", ";"),
        ("EUR {}", "EUR -{}", ";"),
    ],
)
def test_currency_amounts_are_parsed_in_features_and_targets(positive, negative, sep):
    cells = [(negative if value < 0 else positive).format(f"{abs(value):,.2f}") for value in VALUES]
    if sep == ";":
        cells = [cell.translate(str.maketrans(",.", ".,")) for cell in cells]
    table = read(csv(cells, sep=sep))
    assert table.x[:, 0].tolist() == table.y.tolist() == VALUES
    assert not table.warnings


@pytest.mark.parametrize(
    ("cells", "says"),
    [
        ([*DOLLARS * 60, "€5.00"], r"t\.csv:1202: column 'cost': got '€5\.00', expected an amount in \$"),
        ([*DOLLARS, "C$5.00"], r"expected an amount in \$"),
        ([*DOLLARS, "$5k"], r"got '\$5k', expected a finite number"),
        ([*DOLLARS, "-$-5"], "expected a finite number"),
        ([*DOLLARS, "$5,25"], "set data.decimal"),
        ([f"€{row}.250" for row in range(1, 20)], "ambiguous.*set data.decimal"),
        ([f"${row},250" for row in range(1, 20)], "ambiguous.*set data.decimal"),
    ],
)
def test_ambiguous_currency_amounts_are_rejected(cells, says):
    with pytest.raises(UserError, match=says):
        read(csv(cells))


def test_test_files_and_new_samples_need_the_currency_of_the_training_file():
    with pytest.raises(UserError, match=r"test\.csv:2: .* expected an amount in \$"):
        read(csv(DOLLARS), test_path=csv(["£5.00", "£6.00"], "test.csv"))
    layout = read("t.csv").layout

    def features(cell):
        return next(open_features([{"cost": cell}], TableConfig(path="t.csv"), layout).feature_blocks())[0].item()

    assert features("$1,005.50") == features(1005.5) == 1005.5
    with pytest.raises(UserError, match=r"expected an amount in \$"):
        features("£5.50")


def test_numbers_without_a_currency_among_amounts_cause_a_warning():
    assert "'7.5' has no currency, and was read as an amount in $" in read(csv([*DOLLARS, "7.5"])).warnings[0]


def test_low_cardinality_price_column_is_categorical():
    assert read(csv(["$1", "$2", "$3"] * 5)).feature_names == ["cost=$1", "cost=$2", "cost=$3"]


def test_price_target_is_rejected_for_classification():
    with pytest.raises(UserError, match=r"task\.name=regression"):
        read_table(TableConfig(path=csv(DOLLARS)))
