"""Parts of `async_diloco`: the base, compressed packets, their delivery, and the period."""
