"""Chat data: message parsing, chat template rendering and assistant-only loss masks."""
