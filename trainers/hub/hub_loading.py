"""Loads models and tokenizers from a folder or the Hugging Face Hub, and reports failures as one-line errors."""

import contextlib
import importlib.util
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal

from gosgd.utils.errors import UserError, clip
from gosgd.utils.installed_packages import install_command

_REPO_ID_PATTERN = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*(@[\w./-]+)?")
_REQUEST_TIMEOUT_S = 10.0


def require(package: str, purpose: str) -> Any:
    """Import an optional dependency from the `hub` extra, or raise `UserError` with the install command."""
    try:
        return importlib.import_module(package)
    except ModuleNotFoundError as error:
        raise UserError(f"{purpose}: {error.name or package} is not installed; {install_command('hub')}") from None


def require_timm_if_needed(key: str, name: str) -> None:
    """Check that timm is installed if the model needs it. Otherwise loading fails with a misleading error.

    Raises:
        UserError: the model's configuration cannot be loaded, or timm is missing.
    """
    transformers = require("transformers", "model 'pretrained'")
    config, _ = load(key, name, transformers.PretrainedConfig.get_config_dict, False)
    if "pretrained_cfg" in config and importlib.util.find_spec("timm") is None:
        raise UserError(f"{key}: got {name}, a timm model, but timm is not installed; {install_command('timm')}")


def is_repo_id(text: str) -> bool:
    """Return whether `text` looks like a Hub repository id: `owner/name`, optionally with `@revision`."""
    return _REPO_ID_PATTERN.fullmatch(text) is not None


def split_revision(name: str) -> tuple[str, str | None]:
    """Return the repository and the revision of `owner/name@revision`. The revision is None if the name has none."""
    repository, _, revision = name.partition("@")
    return repository, revision or None


def adapter_base_model(path: str) -> str | None:
    """Return the path or Hub id of an adapter's base model, or None if `path` is not an adapter folder.

    Raises:
        UserError: the adapter's configuration is damaged.
    """
    file = Path(path).expanduser() / "adapter_config.json"
    if not file.is_file():
        return None
    with wrap_load_errors("model.path", path):
        config = json.loads(file.read_text("utf-8"))
        base_model = str(config["base_model_name_or_path"])
    return (
        f"{base_model}@{config['revision']}" if config.get("revision") and not Path(base_model).exists() else base_model
    )


def load[Loaded](key: str, name: str, loader: Callable[..., Loaded], trust_remote_code: bool) -> Loaded:
    """Load from a local folder, the Hugging Face cache or the Hub, in that order.

    The launcher fills the cache before the workers start, so workers need no network access, even after a restart.

    Args:
        key: the config key that specified `name`, for error messages.
        loader: a `from_pretrained` method, or a function with the same signature.

    Raises:
        UserError: the name is unknown, the Hub cannot be reached, or the files cannot be loaded.
    """
    path = Path(name).expanduser()
    if path.exists():
        with wrap_load_errors(key, name), _silence_transformers(progress_bars=False):
            return loader(str(path.absolute()), trust_remote_code=trust_remote_code)
    if not is_repo_id(name):
        raise UserError(f"{key}: found no folder {name} (in {Path.cwd()}), expected a folder or a name on the Hub")
    repository, revision = split_revision(name)
    options = {"revision": revision, "trust_remote_code": trust_remote_code}
    # Try the local cache first. A cache miss can raise many exception types, so any error leads to a download.
    with contextlib.suppress(Exception), _silence_transformers(progress_bars=False):
        return loader(repository, local_files_only=True, **options)
    check_access(key, name, "model")
    with wrap_load_errors(key, name), _silence_transformers(progress_bars=True):
        return loader(repository, **options)


def check_access(key: str, name: str, kind: Literal["model", "dataset"]) -> None:
    """Fail fast if a Hub repository is inaccessible. Hugging Face's loaders would retry for a long time when offline.

    Raises:
        UserError: the repository is unknown or gated, or the Hub cannot be reached.
    """
    hub_client = require("huggingface_hub", key)
    hub_errors = require("huggingface_hub.errors", key)
    repository, revision = split_revision(name)
    probe_file = "config.json" if kind == "model" else "README.md"
    prefix = f"{key}: got {name}, which is not a file or folder in {Path.cwd()}"
    try:
        url = hub_client.hf_hub_url(repository, probe_file, repo_type=kind, revision=revision)
        hub_client.get_hf_file_metadata(url, timeout=_REQUEST_TIMEOUT_S)
    except hub_errors.EntryNotFoundError:
        return  # only this file is missing; the repository itself is accessible
    except hub_errors.GatedRepoError:
        raise UserError(
            f"{key}: got {name}, which is gated; accept its terms on its page on the Hub, then run `hf auth login`"
        ) from None
    except hub_errors.RevisionNotFoundError:
        raise UserError(
            f"{key}: got the revision {revision}, expected a branch, tag or commit of {repository}"
        ) from None
    except hub_errors.HFValidationError:
        raise UserError(f"{prefix}, and not a valid name on the Hub; check the spelling") from None
    except hub_errors.HfHubHTTPError as error:
        status_code = error.response.status_code
        if status_code in (401, 403, 404):
            raise UserError(
                f"{prefix}, and was not found on the Hub; check the spelling, or run `hf auth login` if it is private"
            ) from None
        raise UserError(f"{prefix}, and the Hub answers with HTTP status {status_code}; try again later") from None
    except Exception as error:  # the exception types depend on which HTTP library huggingface_hub uses
        cause = "HF_HUB_OFFLINE is set" if isinstance(error, hub_errors.OfflineModeIsEnabled) else _first_line(error)
        raise UserError(
            f"{prefix}, and the Hub cannot be reached ({cause}); check the network, or download it elsewhere with"
            " `hf download` and pass the path of the downloaded folder"
        ) from None


@contextlib.contextmanager
def wrap_load_errors(key: str, name: str) -> Iterator[None]:
    """Convert any loading exception to a `UserError`, because damaged files can raise exceptions of any type."""
    try:
        yield
    except UserError:
        raise
    except Exception as error:
        if "trust_remote_code" in str(error):
            config_section = "data" if key.startswith("data.") else "model"
            raise UserError(
                f"{key}: got {name}, which needs to run its own Python code; read the code, and if you trust it set"
                f" {config_section}.trust_remote_code=true (for sample and merge, --trust-remote-code)"
            ) from error
        raise UserError(
            f"{key}: got {name}, which cannot be loaded ({type(error).__name__}: {_first_line(error)}); check the"
            " path, or download it again if a file is damaged"
        ) from error


def _first_line(error: Exception) -> str:
    return clip(str(error).strip().partition("\n")[0], 300)


@contextlib.contextmanager
def _silence_transformers(progress_bars: bool) -> Iterator[None]:
    """Temporarily silence transformers' logging, whose long warnings would hide gosgd's own error messages."""
    logging: Any = importlib.import_module("transformers.utils.logging")
    verbosity = logging.get_verbosity()
    hide_bars = logging.is_progress_bar_enabled() and not progress_bars
    logging.set_verbosity(logging.CRITICAL)
    if hide_bars:
        logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)
        if hide_bars:
            logging.enable_progress_bar()
