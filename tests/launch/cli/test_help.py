"""The command list of `gosgd --help`."""

import re
from argparse import _SubParsersAction

from gosgd.launch.cli.parser import parser


def test_help_lists_each_command_once_with_core_commands_first():
    whole = parser()
    (commands,) = [action for action in whole._actions if isinstance(action, _SubParsersAction)]
    groups = re.findall(r"^  \w.*:\n((?:    .*\n)+)", whole.format_help(), re.MULTILINE)
    listed = re.findall(r"^    (\w+)", "".join(groups), re.MULTILINE)
    assert len(groups) > 1 and sorted(listed) == sorted(commands.choices)
    assert listed[0] == "train" and listed.index("consensus") < listed.index("run")
