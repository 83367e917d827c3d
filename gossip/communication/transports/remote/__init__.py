"""Transport between hosts over NIXL."""
