"""Language models in the format of Hugging Face's transformers, read like checkpoints: from a
folder, or by a name on the hub.
"""
