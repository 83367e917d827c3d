"""Reads the configurations that earlier releases have stored with keys that no longer exist."""

from typing import Any

REMOVED_EXCHANGE_KEYS = {
    "wire_dtype": "use compress, as in compress: int8, and leave it out for float32",
    "server": "leave it out, because the central variable is always in a server process",
}
"""What to do about each key in a configuration that the user has written."""

_KEYS_OF_EVERY_DUMP = {"max_workers", "restarts", "grace_s", "log_every"}


def is_dump(config: dict[str, Any]) -> bool:
    """Return whether gosgd has written a configuration, which the defaults in its section `run` show."""
    return isinstance(run := config.get("run"), dict) and run.keys() >= _KEYS_OF_EVERY_DUMP


def upgrade_stored(config: dict[str, Any]) -> None:
    """Convert a configuration in place if gosgd has written it."""
    if not is_dump(config):
        return
    exchange = config["run"].get("exchange") if "script" in config else config.get("exchange")
    if not isinstance(exchange, dict):
        return
    method = exchange.get("method", "gosgd")
    if method in ("downpour", "easgd"):
        exchange.pop("server", None)
    if method == "gosgd" and (wire_dtype := exchange.pop("wire_dtype", "float32")) != "float32":
        exchange["compress"] = wire_dtype
