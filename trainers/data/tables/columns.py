"""Decides which column of a table holds the classes, which ones are features, and which ones are skipped."""

import re
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby

from gosgd.trainers.data.files.column_names import TARGET_NAMES, normalize_name
from gosgd.trainers.data.files.numbers import (
    BOOLEAN_VALUES,
    is_integer_literal,
    is_number,
    is_row_counter,
    parse_integer,
    parse_number,
)
from gosgd.trainers.data.files.split_names import split_into_words
from gosgd.trainers.data.preprocessing import TableLayout
from gosgd.trainers.data.summary_line import name_list
from gosgd.trainers.data.tables.base import TableFile
from gosgd.trainers.data.tables.options import TableConfig
from gosgd.utils.checks import Violation
from gosgd.utils.errors import UserError, clip, suggestion

_ID_WORDS = ("#", "id", "idx", "index", "row", "rowid", "rownames", "no", "nr", "num", "number", "sno", "serial")
_INDEX_NAMES = ("id", "idx", "index", "level_0", "row", "row_id", "rowid")
_OCCASIONAL_TARGET_NAMES = ("y", "y_true", "targets", "outcome", "response", "ground_truth")
_MIN_SERIES = 3
# Minimum row count for detecting an ID column. With fewer rows, a real feature could look like an ID by chance.
_MIN_ROWS_FOR_ID_CHECK = 10


@dataclass
class Columns:
    """The column indices of a table file, grouped by role."""

    target: int  # index of the target column
    features: list[int]  # indices of the feature columns, in model input order
    empty: list[int]  # indices of unnamed empty columns, caused by trailing delimiters
    categorical: set[int] = field(default_factory=set)  # indices of the columns listed in `data.categorical`
    has_numeric_target: bool = False


def choose_columns(file: TableFile, config: TableConfig) -> Columns:
    """Select the target and feature columns, and record skipped columns and warnings on `file`."""
    empty_cols = _empty_columns(file)
    nonempty_cols = _without(range(file.width), empty_cols)
    if len(nonempty_cols) < 2:
        raise UserError(
            f"{file.path}: has one column, expected features and a target; set data.delimiter if the cells of"
            f" {clip(file.preview[0][0], 40)!r} are separated by another character"
        )
    # pandas saves its row index as the last Parquet column. Exclude it, so that column -1 is the last data column.
    visible_cols = _without(nonempty_cols, file.index_columns)
    ignored_cols = [_resolve_column(file, "data.ignore", name, visible_cols) for name in config.ignore]
    categorical = [_resolve_column(file, "data.categorical", name, visible_cols) for name in config.categorical]
    if config.target is None:
        target = _default_target(file, visible_cols, [*ignored_cols, *categorical])
    else:
        target = _resolve_column(file, "data.target", config.target, visible_cols)
    declared_cols = [target, *empty_cols, *ignored_cols, *categorical]
    index_cols = _without(_index_columns(file, None if config.index == "auto" else config.index), declared_cols)
    if config.index == "auto" and len(file.preview) >= _MIN_ROWS_FOR_ID_CHECK:
        index_cols += _row_id_columns(file, _without(nonempty_cols, declared_cols + index_cols), target)
    features = _without(nonempty_cols, [target, *ignored_cols, *index_cols])
    if not features:
        raise UserError(
            f"{file.path}: has no feature columns, only the target {file.name(target)}; remove a column from"
            " data.ignore, or set data.index=false"
        )
    file.skipped += [f"column {file.name(column)} (an index; see data.index)" for column in index_cols]
    _note_skipped(file, ignored_cols, "data.ignore")
    _note_skipped(file, empty_cols, "empty")
    columns = Columns(target, features, empty_cols, set(categorical), config.target_type == "numbers")
    _add_column_warnings(file, columns, config)
    return columns


def _default_target(file: TableFile, visible_cols: list[int], declared_cols: list[int]) -> int:
    """Return the column with a name such as `label`, or else the last. The user has given `declared_cols` a role."""
    names = {column: normalize_name(file.title(column)) for column in _without(visible_cols, declared_cols)}
    candidates = [column for column, name in names.items() if name in TARGET_NAMES]
    if not candidates and (series := _series_of(file, visible_cols[-1], visible_cols)):
        others = _without(names, [*series, *_index_columns(file, None)])
        if len(others) == 1 and _may_name_target(file, others[0]):
            return others[0]
    if not candidates or visible_cols[-1] in candidates:
        return visible_cols[-1]
    if len(candidates) == 1 and names[candidates[0]] != "class":  # that may also be a feature, such as a ticket's class
        return candidates[0]
    raise UserError(
        f"{file.path}: got no data.target, expected one, because it could be any of"
        f" {name_list([file.name(column) for column in (*candidates, visible_cols[-1])])}; set data.target"
    )


def _may_name_target(file: TableFile, column: int) -> bool:
    name = normalize_name(file.title(column))
    if name == "y":  # but not a coordinate
        return "x" not in map(normalize_name, file.names or ())
    return name in _OCCASIONAL_TARGET_NAMES or not {"label", "target"}.isdisjoint(split_into_words(file.title(column)))


def _series_of(file: TableFile, column: int, columns: list[int]) -> list[int]:
    """Return the columns whose names differ from this one's only in a number, as `x0` to `x12`; [] if there are few."""
    stems = {one: re.sub(r"\d+", "#", normalize_name(file.title(one))) for one in columns if file.names}
    series = [one for one, stem in stems.items() if "#" in stem and stem == stems[column]]
    return series if len(series) >= _MIN_SERIES else []


def _row_id_columns(file: TableFile, features: list[int], target: int) -> list[int]:
    """Return the columns whose names and cells show that they number or identify the rows.

    Raises:
        UserError: a column with another name counts the rows, and leaks the target because the file is sorted by it.
    """
    row_ids = []
    for column in [column for column in features if _describe_id_column(file, column)]:
        title = file.title(column)
        is_unnamed = file.names is not None and _is_unnamed(file.names[column])
        if is_unnamed or (split_into_words(title) or [title])[-1] in _ID_WORDS:
            row_ids.append(column)
        elif len(features) > 1 and _is_sorted(file.cells(target)):
            raise UserError(
                f"{file.path}: got the feature {file.name(column)}, which counts the rows of a file that is sorted by"
                f" the target {file.name(target)}, expected no feature that gives the target away; add it to"
                " data.ignore, or keep it with data.index=null"
            )
    return row_ids if len(row_ids) < len(features) else []


def _is_sorted(cells: list[str]) -> bool:
    """Return whether classes come in long runs, or numbers in ascending or descending order."""
    runs = len([*groupby(cells)])
    if runs <= min(len(cells) / 4, 2 * len(set(cells))):
        return True
    numbers = [number for cell in cells if (number := parse_number(cell, None)) is not None]
    return len(numbers) == len(cells) and sorted(numbers) in (numbers, numbers[::-1])


def _without(columns: Iterable[int], others: Iterable[int]) -> list[int]:
    return sorted(set(columns) - set(others))


def match_columns(file: TableFile, train: TableLayout, config: TableConfig) -> Columns:
    """Find the columns of the training file in the test file: by name if both have a header, else by position."""
    if file.names is None or train.names is None:
        return _match_by_position(file, train, config)
    target, *features = _match_by_name(file, train, [train.target, *train.features])
    return Columns(target, features, _empty_columns(file), has_numeric_target=config.target_type == "numbers")


def resumed_columns(file: TableFile, train: TableLayout, config: TableConfig) -> Columns:
    """On resume, match the file's columns to those the model was trained on. They may be reordered but not changed."""
    old_names: Sequence[str | int] = range(train.width)
    new_names: Sequence[str | int] = range(file.width)
    if file.names is not None and train.names is not None and file.names != train.names:
        old_names, new_names = train.names, file.names
        if not isinstance(config.target, str) and old_names[train.target] in new_names:  # the column may have moved
            config = config.model_copy(update={"target": old_names[train.target]})
    elif config.target is None and train.target < file.width:
        config = config.model_copy(update={"target": train.target})
    columns = choose_columns(file, config)
    if new_names[columns.target] != old_names[train.target]:
        raise UserError(
            f"{file.path}: got the target {file.name(columns.target)}, expected {train.title(train.target)!r}, with"
            " which the model was trained"
        )
    columns_by_name: dict[str | int, deque[int]] = defaultdict(deque)
    for column in columns.features:
        columns_by_name[new_names[column]].append(column)
    features = []
    for column in train.features:
        if not (candidates := columns_by_name[old_names[column]]):
            raise UserError(
                f"{file.path}: the model was trained with the column {train.title(column)!r}, which is missing from"
                f" the features {name_list([file.name(candidate) for candidate in columns.features])}"
            )
        features.append(candidates.popleft())
    if unmatched_cols := _without(columns.features, features):
        raise UserError(
            f"{file.path}: got the new column {file.name(unmatched_cols[0])}, expected only the features with which the"
            " model was trained; add it to data.ignore"
        )
    return replace(columns, features=features)


def match_features(file: TableFile, train: TableLayout, needs_same_names: bool) -> Columns:
    """Find the model's feature columns in an unlabelled file for inference. The result's `target` is a dummy -1."""
    if file.names is not None and train.names is not None:
        features = _match_by_name(file, train, train.features, needs_same_names)
    elif file.width == len(train.features):
        features = list(range(file.width))
    elif file.width == train.width:
        features = train.features
    else:
        raise UserError(
            f"{file.path} has {file.width} columns, expected the {len(train.features)} features of {train.path}, or all"
            f" of its {train.width} columns"
        )
    if file.format == "csv" and (file.names is None) != (train.names is None):
        header_note = "has no header" if file.names is None else f"has the header {name_list(file.names)}"
        file.warnings.append(
            f"{file.path} {header_note}, unlike {train.path}, so the columns were matched by position; see data.header"
        )
    return Columns(-1, features, [])


def unused_columns(file: TableFile, columns: Columns) -> list[int]:
    """Return the columns that are neither features nor empty, such as identifiers."""
    return _without(range(file.width), [*columns.features, *_empty_columns(file)])


def _match_by_name(
    file: TableFile, train: TableLayout, required: list[int], needs_same_names: bool = False
) -> list[int]:
    assert file.names is not None and train.names is not None
    if file.names == train.names:  # identical headers match by position, even with empty or duplicate names
        return required
    matches = [file.columns_named(train.names[column]) for column in required]
    indices = [match[0] for match in matches if len(match) == 1]
    if len(set(indices)) == len(required):
        _note_skipped(file, _without(range(file.width), [*indices, *_empty_columns(file)]), "not used in training")
        return indices
    missing = next((column for column, match in zip(required, matches, strict=True) if len(match) != 1), required[0])
    name = repr(train.names[missing] or missing)
    has_moved = any(match and column not in match for column, match in zip(required, matches, strict=True))
    if file.width != train.width or has_moved or needs_same_names:
        raise UserError(
            f"{file.path}: has the columns {name_list(file.names)}, expected one called {name} as in"
            f" {train.path}{suggestion(train.names[missing], file.names)}"
        )
    problem = (
        f"{file.path} has {file.name(missing)} where {train.path} has {name}, so the columns can only be matched by"
        " position; give them the same names"
    )
    file.warnings.append(Violation(problem, "ambiguous_data"))
    return required


def _match_by_position(file: TableFile, layout: TableLayout, config: TableConfig) -> Columns:
    if file.width == layout.width and _empty_columns(file) == layout.empty and file.format == layout.format:
        return Columns(layout.target, layout.features, layout.empty, has_numeric_target=config.target_type == "numbers")
    if config.target is None:  # the training file's target may have been found by its name
        config = config.model_copy(update={"target": -1 - sum(column > layout.target for column in layout.features)})
    columns = choose_columns(file, config)
    if len(columns.features) != len(layout.features):
        raise UserError(
            f"{file.path} has {len(columns.features)} features, expected {len(layout.features)} as in {layout.path}"
        )
    return columns


def _empty_columns(file: TableFile) -> list[int]:
    unnamed_cols = [column for column in range(file.width) if file.names is None or _is_unnamed(file.names[column])]
    return [column for column in unnamed_cols if not any(file.cells(column))]


def _is_unnamed(name: str) -> bool:
    return not name or name.startswith("Unnamed: ")  # pandas' placeholder for a missing column name


def _resolve_column(file: TableFile, config_key: str, name_or_index: str | int, visible_cols: list[int]) -> int:
    """Convert a configured column name or number to an index. Negative numbers index into `visible_cols`."""
    if isinstance(name_or_index, int):
        if not -len(visible_cols) <= name_or_index <= visible_cols[-1]:
            raise UserError(
                f"{file.path}: got {config_key} {name_or_index}, expected a column number from {-len(visible_cols)} to"
                f" {visible_cols[-1]}"
            )
        return visible_cols[name_or_index] if name_or_index < 0 else name_or_index
    if file.names is None:
        raise UserError(
            f"{file.path}: got {config_key} {name_or_index!r}, but the file has no header; give the column number"
            " instead, or set data.header=true"
        )
    if not (matches := file.columns_named(name_or_index)):
        known_names = clip(", ".join(file.names), 300)
        raise UserError(
            f"{file.path}: got {config_key} {name_or_index!r}, but the file has columns"
            f" {known_names}{suggestion(name_or_index, file.names)}"
        )
    if len(matches) > 1:
        problem = (
            f"{file.path} has {len(matches)} columns called {name_or_index!r}, expected one; give {config_key} as a"
            f" column number, such as {matches[0]} for the first of them"
        )
        file.warnings.append(Violation(problem, "ambiguous_data"))
    return matches[0]


def _index_columns(file: TableFile, has_index: bool | None) -> list[int]:
    """Return the row-index columns. There may be several, because pandas can prepend one on every save."""
    if has_index is False:
        return []
    index_columns = [0] if has_index else []
    for column, name in enumerate(file.names or []):
        cells = file.cells(column)
        if _are_identifiers(cells):
            is_index = _is_unnamed(name) or normalize_name(name) in _INDEX_NAMES
        else:  # a row index may still have duplicates, for example after `pd.concat`
            is_index = _is_unnamed(name) and all(is_integer_literal(cell) or not is_number(cell) for cell in cells)
        if not is_index:
            break
        index_columns.append(column)
    return sorted({*index_columns, *file.index_columns})


def _are_identifiers(cells: list[str]) -> bool:
    """Return whether the cells could be row IDs: all distinct, and no fractions (pandas may write 1 as `1.0`)."""
    has_fractions = any(is_number(cell) and parse_integer(cell) is None for cell in cells)
    return not has_fractions and len(set(cells)) == len(cells)


def _note_skipped(file: TableFile, columns: list[int], reason: str) -> None:
    if columns:
        names = name_list([file.name(column) for column in columns])
        file.skipped.append(f"{'column' if len(columns) == 1 else 'columns'} {names} ({reason})")


def likely_target(file: TableFile, columns: Columns) -> str | None:
    """Return the name of a feature column like `label` that is probably the intended target, or None."""
    if file.names is None or normalize_name(file.names[columns.target]) in TARGET_NAMES:
        return None
    return next(
        (file.names[column] for column in columns.features if normalize_name(file.names[column]) in TARGET_NAMES), None
    )


def _labels_appear_first(file: TableFile, columns: Columns) -> bool:
    """Guess whether the real labels are in the first feature column, because it is the only column with text."""
    first_cell, *other_cells = (file.preview[0][column] for column in (*columns.features, columns.target))
    is_text = not is_number(first_cell) and first_cell.lower() not in BOOLEAN_VALUES
    return is_text and all(map(is_number, other_cells))


def _doubt_about_last_column(file: TableFile, columns: Columns) -> str | None:
    """Return what suggests that another column is the target."""
    features = _without(columns.features, columns.categorical)
    if named := [file.name(column) for column in features if _may_name_target(file, column)]:
        return f"it could also be {name_list(named)}"
    series = _series_of(file, columns.target, [*columns.features, columns.target])
    if series and (others := [file.name(column) for column in _without(features, series)]):
        return f"it is numbered like {file.name(series[0])}, unlike {name_list(others)}"
    if not columns.has_numeric_target and columns.features[0] in features and _labels_appear_first(file, columns):
        return f"only the first, {file.name(columns.features[0])}, holds text"
    return None


def _add_column_warnings(file: TableFile, columns: Columns, config: TableConfig) -> None:
    if config.target is not None or normalize_name(file.title(columns.target)) in TARGET_NAMES:
        return
    if not _may_name_target(file, columns.target) and (doubt := _doubt_about_last_column(file, columns)):
        problem = (
            f"{file.path}: the target is the last column, {file.name(columns.target)}, but {doubt}; set data.target"
        )
        file.warnings.append(Violation(problem, "ambiguous_data"))
    is_long = len(file.preview) >= _MIN_ROWS_FOR_ID_CHECK
    if columns.has_numeric_target and is_long and (verb := _describe_id_column(file, columns.target)):
        problem = f"{file.path}: the last column, {file.name(columns.target)}, {verb} the rows; set data.target"
        file.warnings.append(Violation(problem, "ambiguous_data"))


def _describe_id_column(file: TableFile, column: int) -> str | None:
    """If a column looks like a row number or an ID, return the verb for the warning "column X ... the rows"."""
    cells = file.cells(column)
    if is_row_counter(cells):
        return "counts"
    if split_into_words(file.title(column))[-1:] == ["id"] and len(set(cells)) == len(cells):
        return "seems to identify"
    return None
