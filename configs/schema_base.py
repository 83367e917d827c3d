"""Base class of all configuration sections."""

from typing import Any, ClassVar, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from gosgd.configs.error_messages import collect_problems
from gosgd.utils.errors import UserError

__all__ = ["Config", "Field"]


class Config(BaseModel):
    """Options of one component. Unknown keys are errors, types are strict, and instances are immutable."""

    # `ser_json_inf_nan` keeps infinite values when dumping, because custom components may accept them as options.
    model_config = ConfigDict(
        extra="forbid", frozen=True, strict=True, allow_inf_nan=False, ser_json_inf_nan="constants"
    )
    alternatives: ClassVar[tuple[str, ...]] = ()
    """Mutually exclusive options, exactly one of which must be set."""
    not_inherited: ClassVar[tuple[str, ...]] = ()
    """Options whose YAML values are dropped when an override such as `exchange.method=...` switches to this class."""
    not_shared: ClassVar[tuple[str, ...]] = ()
    """Options that mean something else in other classes. Any switch to or from this class drops them."""
    shares_all_with: ClassVar[tuple[str, ...]] = ()
    """Components to and from which an override keeps all common options, despite the two lists above."""

    @model_validator(mode="after")
    def _check_alternatives(self) -> Self:
        values = {name: getattr(self, name) for name in self.alternatives}
        if values and (count := sum(value is not None for value in values.values())) != 1:
            actual_values = " and ".join(f"{name}={value}" for name, value in values.items())
            fix_hint = "set the other to null" if count else f"set {self.alternatives[0]}"
            raise UserError(f"got {actual_values}, expected exactly one of them; {fix_hint}")
        return self

    @classmethod
    def long_form(cls, key: str, value: Any) -> Any:
        """Hook that expands the YAML shorthand for `key` to a mapping, so that overrides can set its nested keys."""
        return value

    @classmethod
    def of(cls, **options: Any) -> Self:
        """Create a config from keyword arguments. Raises a one-line `UserError` for the first invalid option."""
        try:
            return cls(**options)
        except ValidationError as error:
            raise UserError(collect_problems(error, cls)[0].text) from None
