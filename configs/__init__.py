"""YAML configuration: loading, validation, lookup of components by name, and bundled example configs (recipes)."""

from gosgd.configs.component_registry import Custom, Registry
from gosgd.configs.loader import LoadedConfig, dump, load, recipe_path, recipes
from gosgd.configs.schema_base import Config
from gosgd.configs.user_components import import_object
from gosgd.utils.errors import ConfigError, suggestion

__all__ = [
    "Config",
    "ConfigError",
    "Custom",
    "LoadedConfig",
    "Registry",
    "dump",
    "import_object",
    "load",
    "recipe_path",
    "recipes",
    "suggestion",
]
