"""Texts and conversations: tokenizers, chat templates, and their windows."""
