"""Popular architectures with moved rows."""
