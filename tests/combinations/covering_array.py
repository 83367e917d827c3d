"""Greedy construction of a pairwise covering array with forbidden pairs.

A level is a tuple (dimension, value), a pair is a frozenset of two levels, and a row maps each dimension to a value.
"""

import itertools
import random

_CANDIDATES = 5


def pairs_of(row):
    return {frozenset(pair) for pair in itertools.combinations(row.items(), 2)}


def all_pairs(dimensions):
    return [
        frozenset({(first, one), (second, other)})
        for first, second in itertools.combinations(dimensions, 2)
        for one, other in itertools.product(dimensions[first], dimensions[second])
    ]


def complete(row, dimensions, forbidden, wanted=frozenset()):
    """Complete a partial row without adding a forbidden pair, or return None if that is impossible.

    Each dimension gets the value that adds the most `wanted` pairs. Ties go to the first value.
    """
    choices = {}
    for name in dimensions:
        if name not in row:
            added = {value: {frozenset({(name, value), level}) for level in row.items()} for value in dimensions[name]}
            choices[name] = {value: len(pairs & wanted) for value, pairs in added.items() if not pairs & forbidden}
    if not choices:
        return row
    if not all(choices.values()):
        return None
    name, gains = next(iter(choices.items()))
    for value in sorted(gains, key=gains.get, reverse=True):
        if completed := complete(row | {name: value}, dimensions, forbidden, wanted):
            return completed
    return None


def covering_array(dimensions, forbidden, seed):
    """Return rows that contain no forbidden pair, and together cover every pair that a valid row can contain."""
    generator = random.Random(seed)

    def shuffled(items):
        return generator.sample(list(items), len(items))

    # Start with the pairs of the largest dimensions. They determine the row count, and the others fit into those rows.
    pairs = sorted(shuffled(all_pairs(dimensions)), key=lambda pair: -sum(len(dimensions[name]) for name, _ in pair))
    uncovered = set(pairs) - forbidden
    rows = []
    for pair in pairs:
        if pair not in uncovered:
            continue
        orders = [{name: shuffled(dimensions[name]) for name in shuffled(dimensions)} for _ in range(_CANDIDATES)]
        candidates = [complete(dict(pair), order, forbidden, uncovered) for order in orders]
        if all(candidates):
            rows.append(max(candidates, key=lambda row: len(pairs_of(row) & uncovered)))
            uncovered -= pairs_of(rows[-1])
    return rows
