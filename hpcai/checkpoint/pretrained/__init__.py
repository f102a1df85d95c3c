"""Reads models of Hugging Face's transformers like checkpoints, from a folder or from the hub."""
