"""The words by which users name the training part and the held-out part of a data set."""

from __future__ import annotations

import re

TRAINING = ("train", "training")
VALIDATION = ("val", "valid", "validation", "dev", "eval", "evaluation", "holdout")
TEST = ("test", "testing")


def words(name: str) -> list[str]:
    """Return the words of a file's or folder's name in lower case: `segTrain_01` has `seg` and `train`."""
    return [word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)]
