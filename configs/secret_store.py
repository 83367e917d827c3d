"""Keeps the secrets of the configuration files that gosgd writes in one private file beside them.

A configuration has a placeholder such as `<secret:1f0c93ab>` for each secret, and config.secrets.json maps the
placeholders to their values. They are random, so they tell nothing about the value, and a configuration that is copied
to another folder cannot pick up a wrong one.
"""

import json
import os
import secrets
from pathlib import Path
from typing import Any

from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import ConfigError
from gosgd.utils.secret_options import MASK, PLACEHOLDER, Secret, find_secrets, mask_secrets, remember_secrets

SECRETS_FILE = "config.secrets.json"
SECRETS_FILE_ENV = "GOSGD_CONFIG_SECRETS"
"""Environment variable with the path of an additional file, for the placeholders in a command line or a container."""

_placeholders: dict[Secret, str] = {}


def conceal(options: Any) -> Any:
    """Replace the secrets by placeholders. Write the text that contains these with `write_config`."""
    return mask_secrets(options, _placeholder)


def write_config(path: Path, text: str, encoding: str | None = "utf-8") -> None:
    """Write a file, and store the values of its placeholders. Earlier values stay, for the folder's other files."""
    used = {placeholder: secret for secret, placeholder in _placeholders.items() if placeholder in text}
    store = path.with_name(SECRETS_FILE)
    if used and not used.items() <= (stored := _read(store)).items():
        write_atomically(store, lambda temp_path: temp_path.write_text(json.dumps(stored | used, indent=2) + "\n"))
    write_atomically(path, lambda temp_path: temp_path.write_text(text, encoding))


def reveal(options: Any, folder: Path | None = None) -> Any:
    """Put the values in place of the placeholders, and remember all secrets.

    A placeholder without a value stays, so that a run that was shared without its secrets can still be read.
    """
    if PLACEHOLDER.search(repr(options)):
        paths = [folder / SECRETS_FILE] if folder else []
        paths += [Path(named)] if (named := os.environ.get(SECRETS_FILE_ENV)) else []
        values = {placeholder: secret for path in paths for placeholder, secret in _read(path).items()}
        _placeholders.update({secret: placeholder for placeholder, secret in values.items()})
        options = _substitute(options, values)
    remember_secrets(options)
    return options


def check_revealed(settings: dict[str, Any]) -> None:
    """Raise `ConfigError` if one of the flattened `settings` has a mask or a placeholder in place of its secret."""
    for key, value in settings.items():
        if PLACEHOLDER.search(repr(value)) or MASK in find_secrets({key: value}):
            raise ConfigError(
                f"{key}: got a masked secret, expected its value; set the option again, or put the {SECRETS_FILE} that"
                " gosgd wrote with the configuration beside it"
            )


def _placeholder(secret: Secret) -> str:
    if isinstance(secret, str) and (secret == MASK or PLACEHOLDER.fullmatch(secret)):
        return secret
    return _placeholders.setdefault(secret, f"<secret:{secrets.token_hex(4)}>")


def _read(path: Path) -> dict[str, Secret]:
    try:
        values = json.loads(path.read_text())
    except OSError, ValueError:  # it was not shared with this user; `check_revealed` reports what a job lacks
        return {}
    return values if isinstance(values, dict) else {}


def _substitute(value: Any, values: dict[str, Secret]) -> Any:
    if isinstance(value, dict):
        return {key: _substitute(item, values) for key, item in value.items()}
    if isinstance(value, list):
        return [_substitute(item, values) for item in value]
    if not isinstance(value, str):
        return value
    return values.get(value, PLACEHOLDER.sub(lambda match: str(values.get(match[0], match[0])), value))
