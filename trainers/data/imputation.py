"""Replaces missing values (NaN) in tabular features with the column's training mean."""

from collections.abc import Sequence

import torch
from torch import Tensor

from gosgd.utils.errors import UserError


def feature_means(x: Tensor, names: Sequence[str]) -> list[float]:
    """Return the mean of each feature of the training rows [N, F], ignoring NaNs."""
    means = torch.stack([column.nanmean() for column in x.unbind(1)])  # by column, so that the table is not copied
    if len(empty_columns := means.isnan().nonzero()):
        raise UserError(
            f"column {names[int(empty_columns[0])]!r}: got no value in the training rows, expected numbers; add the"
            " empty column to data.ignore"
        )
    return means.tolist()


def impute(x: Tensor, means: Sequence[float] | None) -> None:
    """Replace each NaN in the features [N, F] with its column mean, in place."""
    for feature in x.sum(0).isnan().nonzero().flatten().tolist():
        if means is None:
            raise UserError(
                "got missing values, but this run is from an earlier release that stored no means for imputation; fill"
                " in the missing values yourself"
            )
        x[:, feature].nan_to_num_(means[feature])
