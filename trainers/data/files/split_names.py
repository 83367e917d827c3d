"""Common file and folder names of training, validation and test splits."""

import re

TRAINING = ("train", "training")
VALIDATION = ("val", "valid", "validation", "dev", "eval", "evaluation", "holdout")
TEST = ("test", "testing")


def split_into_words(name: str) -> list[str]:
    """Split a file or folder name into lowercase words: `segTrain_01` gives `seg` and `train`."""
    return [word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)]
