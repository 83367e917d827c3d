"""Rejects control characters in values that go into a generated script, manifest or command."""

import re

from gosgd.utils.errors import UserError, clip

_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")
"""Unicode's control characters, and the two separators that YAML reads as line breaks."""


def reject_control_characters(what: str, text: object) -> None:
    """Raise a `UserError` if `text` contains a control character. `what` names the offending option in the message.

    Quoting is not enough, because a line break also ends a comment or an sbatch directive.
    """
    if match := _CONTROL_CHARACTER.search(str(text)):
        raise UserError(
            f"{what}: got {clip(repr(str(text)), 200)} with the control character U+{ord(match[0]):04X}, expected one"
            " line of printable text, because it becomes part of a script or command"
        )
