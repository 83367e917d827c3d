"""The outline of the algorithm in gossip/methods/gosgd names code that exists."""

import pkgutil
import re

from gosgd.gossip.methods import gosgd


def test_each_line_of_the_algorithm_names_a_function_or_a_class():
    places = re.findall(r"  ([\w.]+:[\w.]+)$", gosgd.__doc__, re.MULTILINE)
    assert len(places) > 10
    for place in places:
        package = gosgd.__name__ if place.startswith(".") else "gosgd.gossip."
        assert callable(pkgutil.resolve_name(package + place))
