"""Conversations: their messages, their text in a chat template, and the tokens that count in the loss."""
