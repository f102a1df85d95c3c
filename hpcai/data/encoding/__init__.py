"""How samples become a model's inputs: its spec, scales and labels."""
