"""Finds the private names of torch in gosgd's source: in imports, attributes and strings."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import torch

_PACKAGES = ("gosgd", "configs", "gossip", "launch", "regularizers", "trainers")
_PRIVATE = re.compile(r"_[A-Za-z]\w*")
_PATHS = re.compile(r"[\w.: ]*")
_OTHER_LIBRARIES = """
    _ActionsContainer _ExperimentWriter _FitLoop _LoggerConnector _PrefetchDataFetcher _SignalConnector
    _TrainingEpochLoop _actions _api _asdict _auto_class _batches_that_stepped _broadcast_sigterm_tensor
    _check_log_dir_exists _core _current_frames _every_n_train_steps _fields _finalize_training _forward_redirection
    _get_next_version _get_num_items_in_batch _get_output_dir _get_subactions _getframe _globalstep_last_logged
    _inner_training_loop _is_training_done _load_callback_state _load_from_checkpoint _load_optimizer_and_scheduler
    _logger_connector _maybe_log_save_evaluate _metrics _name_or_path _num_ready_batches_reached _option_string_actions
    _prepare_input _registered_with_atexit _registry _replace _run_epoch _run_exitfuncs _save_checkpoint
    _should_accumulate _should_check_val_fx _sigterm_notifier_fn _total_train_tokens _tr_loss _tracking_service
    _train_time_interval _val_check_time_interval _default_context
"""
_OTHER_STRINGS = """
    _GLOBAL _bare _foreach_ _gosgd_config _gosgd_earlier _gosgd_key _gosgd_recipe _gosgd_resume _like _type
"""
NOT_TORCH = {*_OTHER_LIBRARIES.split(), *_OTHER_STRINGS.split()}


def _is_private(path: str) -> bool:
    return any(map(_PRIVATE.fullmatch, path.split(".")))


def short_name(path: str) -> str:
    """Return the last private part of a path and the member that follows it, such as `_pytree.tree_map`."""
    parts = path.split(".")
    last = max(index for index, part in enumerate(parts) if _PRIVATE.fullmatch(part))
    return ".".join(parts[last : last + 2])


def _imports(nodes: list[ast.AST]) -> Iterator[tuple[str, str, str]]:
    """Yield for each import the imported path, the name that it binds, and the full path that this name refers to."""
    for node in nodes:
        for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
            if isinstance(node, ast.ImportFrom):
                yield (path := f"{node.module}.{alias.name}"), alias.asname or alias.name, path
            else:
                top = alias.name.partition(".")[0]
                yield alias.name, alias.asname or top, alias.name if alias.asname else top


def _definitions(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif _is_own_attribute(node) and isinstance(node.ctx, ast.Store):
            yield node.attr


def _is_own_attribute(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in ("self", "cls")


def _uses(nodes: list[ast.AST]) -> Iterator[tuple[str, Literal["torch", "self", "unknown"]]]:
    """Yield each private name that is used, and whether its owner is torch, `self` or unknown."""
    roots = {}
    for path, name, meaning in _imports(nodes):
        if path.partition(".")[0] == "torch":
            roots[name] = meaning
            if _is_private(path):
                yield short_name(path), "torch"
    inner = {node.value for node in nodes if isinstance(node, ast.Attribute)}
    inner |= {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in nodes:
        if node in inner:
            continue
        if isinstance(node, ast.Attribute):
            chain = []
            while isinstance(node, ast.Attribute):
                chain.insert(0, node)
                node = node.value
            if isinstance(node, ast.Name) and node.id in roots:
                if _is_private(path := ".".join([roots[node.id], *(link.attr for link in chain)])):
                    yield short_name(path), "torch"
            else:
                for link in (link for link in chain if _is_private(link.attr)):
                    yield link.attr, "self" if _is_own_attribute(link) else "unknown"
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and _PATHS.fullmatch(node.value):
            for word in node.value.replace(":", ".").split():
                if not word.startswith("torch."):
                    yield from ((part, "unknown") for part in word.split(".") if _is_private(part))
                elif _is_private(word):
                    yield short_name(word), "torch"


def _attributes_of_torch() -> set[str]:
    """Return the attribute names of the torch objects that gosgd uses most. gosgd's classes reuse some of the names."""
    layer = torch.nn.Linear(1, 1)
    objects = [layer, layer.weight, torch.optim.Adam(layer.parameters()), torch.amp.GradScaler("cpu")]
    objects += [torch.utils.data.DataLoader([0]), torch.nn.parallel.DistributedDataParallel]
    objects += [torch.distributed.ProcessGroup, torch.distributed.ProcessGroupGloo]
    return {name for one in objects for name in dir(one)}


def find(checkout: Path, listed: set[str]) -> dict[str, set[str]]:
    """Return the private names of torch that gosgd uses, each with the files that use it.

    The type of an attribute's owner is unknown, so a name counts as torch's unless gosgd defines it or it is in
    `NOT_TORCH`. A name that gosgd defines still counts if it is `listed` or a torch attribute, unless it is on `self`.
    """
    files = [file for package in _PACKAGES for file in (checkout / package).rglob("*.py")]
    modules = {str(file.relative_to(checkout)): list(ast.walk(ast.parse(file.read_text()))) for file in files}
    own = {name for nodes in modules.values() for name in _definitions(nodes)}
    shared = listed | _attributes_of_torch()
    found = defaultdict(set)
    for file, nodes in modules.items():
        for name, owner in _uses(nodes):
            is_foreign = name not in own or (name in shared and owner != "self")
            if owner == "torch" or (is_foreign and name not in NOT_TORCH):
                found[name].add(file)
    return found
