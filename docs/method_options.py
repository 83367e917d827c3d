"""The table of which method takes which option. Each cell is the answer of the code that validates a job."""

from typing import Any

import numpy as np

from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.custom_code import check_method_options
from gosgd.gossip.rules import AdPsgd, ChocoSign, FedProx, UpdateRule

_WORKERS = 3
_COLUMN_STOCHASTIC = np.array([[2, 0, 3], [2, 3, 0], [2, 3, 3]]) / 6
_RING = {"schedule": "ring", "tau": 2}
_VARIANTS: dict[str, dict[str, dict[str, Any]]] = {
    "persyn": {"": {"tau": 2}},
    "matrix": {
        "": _RING,
        ", CHOCO or DiLoCo": _RING | {"rule": ChocoSign},
        ", FedProx or SCAFFOLD": _RING | {"rule": FedProx},
        ", push-sum": _RING | {"schedule": _COLUMN_STOCHASTIC},
        ", central weights": _RING | {"schedule": np.full((_WORKERS + 1, _WORKERS + 1), 1 / (_WORKERS + 1))},
    },
}
_COLUMNS: dict[str, list[dict[str, Any]]] = {
    "`blocks`": [{"blocks": 2}],
    "`overlap_steps`": [{"overlap_steps": 1}],
    "`rule`": [{"rule": UpdateRule}, {"rule": AdPsgd}],
    "`compress`: 16 bits": [{"compress": "bfloat16"}],
    "`int8`, custom": [{"compress": "int8"}],
    "`int4`, `int2`, `sign`, `topk`": [{"compress": "int4"}],
    "`modulo`": [{"compress": "modulo"}],
    "`trace`": [{"trace": "events"}],
    "`local`": [{"local": ["head.*"]}],
}
"""A method takes a column's option if it accepts one of these values."""


def _accepts(name: str, options: dict[str, Any]) -> bool:
    method = METHODS.get(name)
    try:
        check_method_options(method, method.Options.of(**options), _WORKERS)
    except ValueError:
        return False
    return True


def option_table() -> str:
    rows = [["Method", *_COLUMNS], ["---"] * (1 + len(_COLUMNS))]
    for name in METHODS.names():
        for label, base in _VARIANTS.get(name, {"": {}}).items():
            assert _accepts(name, base), f"{name} needs its required options in _VARIANTS"
            takes = (any(_accepts(name, base | value) for value in values) for values in _COLUMNS.values())
            rows.append([f"[`{name}`](../methods/{name}.md){label}", *("yes" if cell else "" for cell in takes)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
