"""Registries that map component names in YAML to implementations and option classes."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, ClassVar, get_args

from pydantic import BaseModel, ConfigDict, Discriminator, Tag, create_model

from gosgd.configs.user_code_location import format_user_error
from gosgd.configs.user_components import check_call, import_callable, import_object, signature
from gosgd.utils.errors import UserError, suggestion

# pydantic union tag for classes that users select by import path. The colon prevents a clash with built-in names.
CUSTOM_TAG = "package.module:name"


class Custom(BaseModel):
    """Options of a custom component, which has the name `package.module:attribute`.

    Subclasses declare options that the trainer uses itself; all other keys are passed to the component.
    """

    model_config = ConfigDict(extra="allow", frozen=True, strict=True)

    key: ClassVar[str] = "name"
    """The YAML key that holds the component's name. It is set by `Registry`."""

    @property
    def path(self) -> str:
        """The component's import path, `package.module:attribute`."""
        return getattr(self, self.key)  # type: ignore[no-any-return]

    def options(self) -> dict[str, Any]:
        """Return the YAML keys that this class does not declare, as keyword arguments for the user's component."""
        return {name: value for name, value in (self.model_extra or {}).items() if name != self.key}


class Registry[Component]:
    """Maps the names of one kind of component, such as models or optimizers, to implementations and `Config` classes.

    Args:
        kind: name of the kind in error messages, for example `"model"`.
        key: YAML key that selects the component, such as `name` in `optimizer: {name: sgd}`.
        custom: config class for user-defined components, which are selected by import path instead of by name.
    """

    def __init__(self, kind: str, key: str = "name", custom: type[Custom] = Custom) -> None:
        self.kind = kind
        self.key = key
        self.custom: type[Custom] = create_model("Custom", __base__=custom, **{key: (str, ...)})  # type: ignore[call-overload]
        self.custom.key = key
        self._entries: dict[str, tuple[Component, Any]] = {}

    def register(self, config: type[BaseModel]) -> Callable[[Component], Component]:
        """Decorator that registers a component under the name in its config class, such as `name: Literal["sgd"]`."""
        (name,) = get_args(config.model_fields[self.key].annotation)

        def decorator(component: Component) -> Component:
            assert name not in self._entries, f"{self.kind} {name!r} registered twice"
            self._entries[name] = component, config
            return component

        return decorator

    def names(self) -> list[str]:
        return sorted(self._entries)

    def get(self, name: str) -> Component:
        """Look up a registered component or import `package.module:attribute`. Raises `UserError` if unknown."""
        return import_object(name) if ":" in name else self._entry(name)[0]

    def config(self, name: str) -> Any:
        """Return the config class of a registered component. Raises `UserError` if the name is unknown."""
        return self._entry(name)[1]

    def option_names(self, name: str) -> set[str]:
        """Return the YAML keys that a component accepts. For user code, inspect its `Options` class or signature.

        Raises `ValueError` if the component is unknown or its signature cannot be inspected.
        """
        if ":" not in name:
            return set(self.config(name).model_fields)
        component = import_object(name)
        if hasattr(component, "Options"):
            component_options = set(component.Options.model_fields)
        else:  # a non-callable object, such as a data set instance, has no options
            component_options = set(signature(component).parameters) if callable(component) else set()
        return {*self.custom.model_fields, *component_options}

    def _entry(self, name: str) -> tuple[Component, Any]:
        if name not in self._entries:
            raise UserError(self.unknown(name))
        return self._entries[name]

    def create(self, config: Custom, *arguments: Any, **offered: Any) -> Any:
        """Import the user's class or function that `config` names, and call it with the options in `config`.

        Args:
            offered: keyword arguments that are passed only if the signature declares them.

        Raises:
            UserError: the component cannot be imported or called, or rejects an option.
        """
        factory = import_callable(self.kind, config.path)
        bound_kwargs = factory.keywords if isinstance(factory, partial) else {}
        accepted_names = signature(factory).parameters.keys() - bound_kwargs.keys()
        options = {name: value for name, value in offered.items() if name in accepted_names} | config.options()
        check_call(self.kind, config.path, factory, *arguments, **options)
        try:
            return factory(*arguments, **options)
        except ValueError as error:  # raised by torch's optimizers for values out of range, for example
            raise UserError(format_user_error(error)) from error

    def unknown(self, name: object) -> str:
        """Error message for a name that is not registered."""
        return (
            f"got unknown {self.kind} {name!r}, expected one of {', '.join(self.names())}"
            f" or 'package.module:name'{suggestion(str(name), self.names())}"
        )

    def field(self, optional: bool = False) -> Any:
        """Return a pydantic annotation: the discriminated union of all registered and custom component configs.

        The registry is attached as metadata, for use in error messages and the generated configuration reference.
        """

        def union_tag(value: Any) -> Any:
            name = value.get(self.key) if isinstance(value, dict) else getattr(value, self.key, None)
            return CUSTOM_TAG if isinstance(name, str) and ":" in name else name

        union: Any = Annotated[self.custom, Tag(CUSTOM_TAG)]
        for name, (_, config) in self._entries.items():
            union = union | Annotated[config, Tag(name)]
        section: Any = Annotated[union, Discriminator(union_tag), self]
        return section | None if optional else section
