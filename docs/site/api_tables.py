"""Adds the full docstrings below each list of the Python reference, so that its Markdown needs no directives."""

from __future__ import annotations

import inspect
import pkgutil
import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sphinx.application import Sphinx

_TABLE = re.compile(r"<!-- summary: \w+ -->.*?<!-- end -->", re.DOTALL)
_MEMBERS = {
    "gosgd.Exchange": [
        ":members:",
        ":private-members: _leave, _stay, _weights_ready, _open_transport",
    ],
    "gosgd.GoSGD": [":members: rho"],
    "gosgd.AsyncDiLoCo": [":members: base, period"],
    "gosgd.BalancedSync": [":members: compute_gradient, share, no_sync"],
    "gosgd.gossip.rules.choco.Choco": [":members: encode, decode"],
}
"""Autodoc options of the classes whose members are selected by name."""
_WITH_ALL_MEMBERS = {
    *("ReplicatedExchange", "JobSampler", "Job", "MuonAdamW", "Run", "Task", "Regularizer"),
    *("UpdateRule", "MixFunction", "PeerRule", "PeerLink"),
    *("Collective", "ServerBased", "MethodConfig", "JobView"),
    *("MixingRule", "SyncMixing", "ServerMixing", "PeerMixing", "Average", "Merge", "Elastic", "Mix"),
}


def listed_names(table: str) -> list[str]:
    """Return the names that are links."""
    return re.findall(r"\[`([\w.]+)`", table)


def _directive(name: str) -> str:
    kind = "class" if inspect.isclass(pkgutil.resolve_name(name)) else "function"
    options = [":members:"] if name.rpartition(".")[2] in _WITH_ALL_MEMBERS else _MEMBERS.get(name, [])
    return "\n   ".join([f".. auto{kind}:: {name}", *options])


def _add_docstrings(app: Sphinx, page: str, source: list[str]) -> None:
    def with_directives(table: re.Match[str]) -> str:
        return "\n".join([table[0], "", "```{eval-rst}", *map(_directive, listed_names(table[0])), "```"])

    source[0] = _TABLE.sub(with_directives, source[0])


def setup(app: Sphinx) -> None:
    """Extend each page before it is parsed."""
    app.connect("source-read", _add_docstrings)
