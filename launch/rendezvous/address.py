"""A job's rendezvous address, where one process serves a `TCPStore`."""

import re
from typing import NamedTuple

from gosgd.utils.errors import UserError

_ADDRESS_PATTERN = re.compile(r"(?:\[(?P<bracketed>[\w:.%]+)\]|(?P<plain>[\w.-]+)):(?P<port>[0-9]{1,5})")
_WILDCARD_HOST_PATTERN = re.compile(r"[0.:]+")


class Address(NamedTuple):
    host: str
    port: int

    @classmethod
    def parse(cls, text: str, option: str) -> Address:
        """Parse `HOST:PORT`, or `[HOST]:PORT` for IPv6. A malformed or wildcard address raises `UserError`."""
        match = _ADDRESS_PATTERN.fullmatch(text)
        if match is None or not 0 < int(match["port"]) < 1 << 16:
            raise UserError(
                f"{option}: got {text}, expected HOST:PORT with a port from 1 to 65535, as in 10.0.0.1:29400"
            )
        host = match["bracketed"] or match["plain"]
        if _WILDCARD_HOST_PATTERN.fullmatch(host):
            raise UserError(
                f"{option}: got {text}, which is a wildcard address; expected the address under which the other hosts"
                " reach this one (ip -brief address lists them)"
            )
        return cls(host, int(match["port"]))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def is_address(text: str) -> bool:
    return _ADDRESS_PATTERN.fullmatch(text) is not None
