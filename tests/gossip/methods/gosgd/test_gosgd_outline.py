"""The outline of the algorithm in gossip/methods/gosgd names code that exists."""

import pkgutil
import re

from gosgd.gossip.methods import gosgd


def test_docstring_outline_references_existing_functions_and_classes():
    places = re.findall(r"  ([\w.]+:[\w.]+)$", gosgd.__doc__, re.MULTILINE)
    assert len(places) > 10
    for place in places:
        package = gosgd.__name__ if place.startswith(".") else "gosgd.gossip."
        assert callable(pkgutil.resolve_name(package + place))
