"""Features beside the core: `gosgd run`, and callbacks for Lightning and transformers."""
