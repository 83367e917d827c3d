"""Converts OpenAI, Anthropic, Gemini and ShareGPT messages and tools to the Hugging Face chat format."""

import ast
import contextlib
import itertools
import json
import re
import warnings
from typing import Any

from gosgd.trainers.data.files.record_limits import is_too_deep, nesting_too_deep_error
from gosgd.trainers.data.text.corpus.document_types import Message, is_empty
from gosgd.utils.errors import UserError, describe

ROLES = ("system", "user", "assistant", "tool")
ROLE_FALLBACKS = {"developer": "system", "ipython": "tool", "function": "tool"}
"""Maps roles that only some templates support to the standard role used as a fallback."""
_ROLE_SYNONYMS = {
    "human": "user",
    "prompter": "user",
    **dict.fromkeys(("gpt", "chatgpt", "model", "bot", "chatbot", "ai"), "assistant"),
    **dict.fromkeys(("observation", "function_response", "tool_response"), "tool"),
}
_TOOL_CALL_ROLES = ("function_call", "tool_call")
_ROLE_KEYS = ("role", "from")
_CONTENT_KEYS = ("content", "value", "text", "parts", "refusal")
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
WEIGHT_KEYS = ("weight", "loss_weight", "train", "training", "loss", "label")
"""Message fields that OpenAI and other fine-tuning formats use to exclude a message from the loss."""
_TEXT_PART_TYPES = ("text", "input_text", "output_text")
_REASONING_PART_TYPES = ("thinking", "reasoning")
_CALL_PART_TYPES = ("tool_use", "tool_call")
_ARGUMENT_KEYS = ("arguments", "parameters", "args", "input")
_CALL_KEYS = ("id", "call_id", "index", "type", "name", "function", "description", *_ARGUMENT_KEYS)
_LIST_OF_OBJECTS = re.compile(r"\s*\[\s*\{")


def parse_nested(value: Any, place: str) -> Any:
    """Parse a string that encodes a list or dict. Return any other value unchanged.

    CSV and some Parquet files store nested values as JSON, while pandas writes them as Python literals.
    """
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    try:
        value = json.loads(value)
    except RecursionError:
        raise nesting_too_deep_error(place) from None
    except ValueError:
        with contextlib.suppress(ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # arbitrary text may trigger invalid-escape warnings
                # Printed NumPy arrays have no commas between their dicts, so insert them.
                literal = ast.literal_eval(value.strip().replace("}\n {", "}, {"))
            value = json.loads(json.dumps(literal))  # turns tuples into lists, and rejects non-JSON types
    if is_too_deep(value):
        raise nesting_too_deep_error(place)
    return value


def message_list(value: Any, place: str) -> list[Any] | None:
    """Return `value` as a list of messages, parsing it if it is a string, or None if it is not such a list."""
    if isinstance(value, str) and _LIST_OF_OBJECTS.match(value):
        value = parse_nested(value, place)
    first_item = value[0] if isinstance(value, list) and value else None
    is_message = (
        isinstance(first_item, dict)
        and {*first_item} & {*_ROLE_KEYS}
        and {*first_item} & {*_CONTENT_KEYS, "tool_calls"}
    )
    return value if is_message else None


def get_role(entry: Any) -> str | None:
    """Return a raw message's canonical role, such as `user` for `human`, or None if it has no role."""
    role = next((entry[key] for key in _ROLE_KEYS if entry.get(key)), None) if isinstance(entry, dict) else None
    if not isinstance(role, str):
        return None
    role = role.strip().lower()
    return _ROLE_SYNONYMS.get(role, role)


def is_assistant_message(entry: Any) -> bool:
    return get_role(entry) in ("assistant", *_TOOL_CALL_ROLES)


def convert_entry(entry: Any, place: str) -> list[Message]:
    """Convert a raw message to Hugging Face messages. Tool results inside a user turn become separate messages."""
    entry = parse_nested(entry, place)
    if get_role(entry) is None:
        roles = [entry[key] for key in _ROLE_KEYS if key in entry] if isinstance(entry, dict) else []
        if roles:
            raise UserError(
                f"{place}: got {describe(roles[0])} as the role, expected a string such as `user` or `assistant`"
            )
        raise UserError(f"{place}: got {_describe_keys(entry)}, expected an object with `role` and `content`")
    shared_fields = dict(entry)
    parts = _pop_first(shared_fields, _CONTENT_KEYS)
    if is_assistant_message(entry) or not isinstance(parts, list) or not any(map(_is_tool_result, parts)):
        return [_convert_message(entry, place)]
    entries = []
    for are_results, group in itertools.groupby(parts, _is_tool_result):
        if are_results:
            entries += [shared_fields | _tool_result_message(part, place) for part in group]
        else:
            entries.append(shared_fields | {"content": list(group)})
    return [_convert_message(split_entry, place) for split_entry in entries]


def extra_fields(message: Message) -> list[str]:
    """Return a message's non-empty, non-standard fields, which have no effect unless the template reads them."""
    standard_keys = ("role", "content", "tool_calls", *REASONING_KEYS, *WEIGHT_KEYS)
    return [key for key, value in message.items() if key not in standard_keys and not is_empty(value)]


def _convert_message(entry: dict[str, Any], location: str) -> Message:
    role = get_role(entry)
    assert role is not None
    # Drop null fields, because templates test whether a key is present.
    message = {key: value for key, value in entry.items() if value is not None and key not in _ROLE_KEYS}
    content = _pop_first(message, _CONTENT_KEYS)
    calls = _pop_first(message, ("tool_calls", "function_call"))
    reasoning = _pop_first(message, REASONING_KEYS)
    if role == "assistant" and isinstance(content, list) and not reasoning:
        reasoning = [_extract_reasoning(part, location) for part in content if _is_reasoning(part)]
        content = [part for part in content if not _is_reasoning(part)]
    if role == "assistant" and isinstance(content, list) and not calls:
        calls = [_extract_tool_call(part) for part in content if _is_tool_call(part)]
        content = [part for part in content if not _is_tool_call(part)]
    if role in _TOOL_CALL_ROLES:
        role, calls, content = "assistant", content, None
    if calls := parse_nested(calls, location):
        message["tool_calls"] = [
            _convert_tool_call(call, location) for call in (calls if isinstance(calls, list) else [calls])
        ]
    if reasoning and not isinstance(reasoning, bool):
        message["reasoning_content"] = _content_to_text(reasoning, location)
    if content is None and (calls or reasoning):
        content = ""
    elif content is None:
        raise UserError(f"{location}: got {_describe_keys(entry)} and no text, expected text in `content`")
    elif ROLE_FALLBACKS.get(role, role) == "tool" and not isinstance(content, str) and not _has_text_parts(content):
        content = json.dumps(content, ensure_ascii=False, default=str)
    return message | {"role": role, "content": _content_to_text(content, location)}


def _pop_first(message: Message, keys: tuple[str, ...]) -> Any:
    """Pop and return the first non-empty field among `keys`, else the first empty one; None if none is present."""
    present_keys = [key for key in keys if key in message]
    nonempty_keys = [key for key in present_keys if not is_empty(message[key])]
    return message.pop((nonempty_keys or present_keys)[0]) if present_keys else None


def _is_reasoning(part: Any) -> bool:
    return isinstance(part, dict) and (part.get("type") in _REASONING_PART_TYPES or part.get("thought") is True)


def _extract_reasoning(part: dict[str, Any], location: str) -> str:
    reasoning = _pop_first(dict(part), (*REASONING_KEYS, *_CONTENT_KEYS))
    if reasoning is None:
        raise UserError(
            f"{location}: got {_describe_keys(part)} in a reasoning block of the message, expected `type` and `text`"
        )
    return _content_to_text(reasoning, location)


def _is_tool_call(part: Any) -> bool:
    return isinstance(part, dict) and (part.get("type") in _CALL_PART_TYPES or bool(part.get("functionCall")))


def _extract_tool_call(part: dict[str, Any]) -> Any:
    """Return the tool call in one item of a message's `content` list, unwrapping a key such as `functionCall`."""
    fields = {key: value for key, value in part.items() if key != "type"}
    if fields.get("name") or fields.get("function"):
        return fields
    return _pop_first(fields, ("functionCall", "tool_call", *_CONTENT_KEYS))


def _is_tool_result(part: Any) -> bool:
    return isinstance(part, dict) and (
        part.get("type") == "tool_result" or isinstance(part.get("functionResponse"), dict)
    )


def _tool_result_message(part: dict[str, Any], location: str) -> dict[str, Any]:
    """Convert an Anthropic `tool_result` or Gemini `functionResponse` block to a message with the role `tool`."""
    fields = {key: value for key, value in (part.get("functionResponse") or part).items() if key != "type"}
    call_id = _pop_first(fields, ("tool_use_id", "id", "tool_call_id"))
    content = _pop_first(fields, (*_CONTENT_KEYS, "response"))
    if isinstance(content, list):
        content = _content_to_text(content, location)
    return fields | {"role": "tool", "tool_call_id": call_id, "content": "" if content is None else content}


def _describe_keys(value: Any) -> str:
    return f"the keys {describe(', '.join(map(str, value)))}" if isinstance(value, dict) and value else describe(value)


def _has_text_parts(content: Any) -> bool:
    first_item = content[0] if isinstance(content, list) and content else None
    return isinstance(first_item, dict) and first_item.get("type") in _TEXT_PART_TYPES


def _content_to_text(content: Any, location: str) -> str:
    if isinstance(content, list):
        return "".join(_text_of_part(part, location) for part in content)
    if isinstance(content, bool) or not isinstance(content, str | int | float):
        raise UserError(f"{location}: got {describe(content)} as the content, expected text")
    return str(content)


def _text_of_part(part: Any, location: str) -> str:
    if isinstance(part, str):
        return part
    part_type = part.get("type", "text") if isinstance(part, dict) else "text"
    if part_type not in _TEXT_PART_TYPES:
        raise UserError(
            f"{location}: got a content part of type {describe(part_type)}, expected only text; remove the part or"
            " convert it to text"
        )
    texts = [part[key] for key in _CONTENT_KEYS if isinstance(part.get(key), str)] if isinstance(part, dict) else []
    if not texts:
        raise UserError(
            f"{location}: got {_describe_keys(part)} in a content part of the message, expected `type` and `text`"
        )
    return str(texts[0])


def _convert_tool_call(entry: Any, location: str) -> dict[str, Any]:
    """Convert a tool call to OpenAI's format, leaving its arguments as they are: a dict or a JSON string."""
    call = parse_nested(entry, location)
    if isinstance(call, dict) and "function" not in call:
        call = {"function": call, **({"id": call["id"]} if "id" in call else {})}
    function = call["function"] if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str) or not function["name"].strip():
        raise UserError(f"{location}: got a tool call without a name, expected an object with `name` and `arguments`")
    fields = call | function
    arguments: Any = next((fields[key] for key in _ARGUMENT_KEYS if fields.get(key)), {})
    if not fields.keys() & _ARGUMENT_KEYS and any(value for key, value in fields.items() if key not in _CALL_KEYS):
        key_list = _describe_keys({key: value for key, value in fields.items() if key != "function"})
        raise UserError(f"{location}: got {key_list} in a tool call, expected `name` and `arguments`")
    if not isinstance(parse_nested(arguments, location), dict):
        raise UserError(
            f"{location}: got {describe(arguments)} as the arguments of a tool call, expected a JSON object"
        )
    return {"type": "function", **call, "function": {"name": function["name"], "arguments": arguments}}


def convert_tools(value: Any, place: str, *, wrap: bool) -> list[Any] | None:
    """Parse a row's tool schemas. With `wrap`, a bare schema becomes `{"type": "function", "function": schema}`."""
    tools = parse_nested(value, place)
    if not tools:
        return None
    tools = [parse_nested(tool, place) for tool in (tools if isinstance(tools, list) else [tools])]
    for tool in tools:
        if not isinstance(tool, dict):
            raise UserError(f"{place}: got {describe(tool)} as a tool, expected a JSON object that describes it")
    return [schema for tool in tools for schema in _normalize_tool(tool, wrap)]


def _normalize_tool(tool: dict[str, Any], wrap: bool) -> list[Any]:
    if "input_schema" in tool:  # Anthropic format
        functions = [{"parameters" if key == "input_schema" else key: value for key, value in tool.items()}]
    elif isinstance(tool.get("functionDeclarations"), list):  # Gemini format
        functions = tool["functionDeclarations"]
    elif wrap and "function" not in tool:
        functions = [tool]
    else:
        return [tool]
    return [{"type": "function", "function": function} for function in functions]
