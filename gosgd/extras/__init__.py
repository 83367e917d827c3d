"""Optional features built on the core: `gosgd run`, and callbacks for Lightning and transformers."""
