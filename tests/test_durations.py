"""Options and messages share one notation for durations."""

import pytest

from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.launch.argument_parser import parse_duration
from gosgd.utils.durations import format_duration, parse_seconds


@pytest.mark.parametrize(
    ("text", "seconds"), [("90", 90), ("250ms", 0.25), ("2m", 120), ("2 min", 120), ("1.5h", 5400)]
)
def test_the_command_line_and_the_configuration_accept_the_same_durations(text, seconds):
    assert parse_duration(text) == SimulateConfig.of(step_time=text).step_time == seconds


@pytest.mark.parametrize("text", ["0 s", "37 us", "14.8 ms", "1 s", "150 s", "22.5 min", "2.5 h", "720 h"])
def test_a_duration_is_printed_as_it_can_be_typed(text):
    assert format_duration(parse_seconds(text)) == text
