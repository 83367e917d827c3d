"""Options of the data set `table`."""

from typing import Literal

from gosgd.configs.schema_base import Field
from gosgd.trainers.data.base import DataConfig
from gosgd.trainers.data.files.text_file import Encoding


class TableConfig(DataConfig):
    """Options of a tabular data set."""

    name: Literal["table"] = "table"
    path: str = Field(min_length=1, description="CSV, Parquet or Arrow file, or .npz with arrays x [N, F] and y [N]")
    test_path: str | None = Field(
        default=None,
        min_length=1,
        description="file with the test rows, whose columns are matched by name; null: test_fraction of path",
    )
    target: str | int | None = Field(
        default=None,
        description="column to predict, by name or by number; -1 is the last; null: the one called `label`, `labels` or"
        " `target`, or `y` among numbered columns, or else the last",
    )
    target_type: Literal["classes", "numbers"] | None = Field(
        default=None,
        description="whether the task gets class indices or the values of the target; null: numbers for `regression`"
        " and for a custom task with a fractional target, else classes",
    )
    ignore: list[str | int] = Field(default=[], description="columns that are not features, by name or by number")
    categorical: list[str | int] = Field(
        default=[],
        description="additional categorical columns; text columns with few distinct values are detected automatically",
    )
    index: bool | Literal["auto"] | None = Field(
        default="auto",
        description="whether the first column is a row index to skip; null: true if it is unnamed or has a name such"
        " as `id`; `auto`: likewise, and row numbers and identifiers in other columns are skipped too",
    )
    header: bool | None = Field(
        default=None,
        description="whether the first row of a CSV file names the columns; null: determined from its cells",
    )
    skip_rows: int | None = Field(
        default=None, ge=0, description="number of lines to skip at the top of a CSV file; null: detected automatically"
    )
    delimiter: str = Field(
        default=",",
        min_length=1,
        max_length=1,
        description="character between the columns of a CSV file; with the default, semicolon, tab, vertical bar and"
        " space are recognized too",
    )
    decimal: Literal["point", "comma"] | None = Field(
        default=None, description="decimal separator; null: determined from the first rows"
    )
    encoding: Encoding | None = Field(
        default=None, description="encoding of the text files, such as cp1252 or utf-16; null: UTF-8"
    )
    test_fraction: float = Field(default=0.2, gt=0, lt=1, description="fraction of the rows of each class for testing")
    split_seed: int = Field(default=0, ge=0, lt=2**32, description="seed of the train/test split")
