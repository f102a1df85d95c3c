"""Texts and conversations: tokenizers, chat templates, and their windows."""

from hpcai.core import front

__getattr__, _ = front.attach(__name__, __file__)
