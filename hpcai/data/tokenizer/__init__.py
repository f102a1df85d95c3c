"""Trains a byte-level BPE tokenizer, and reads the files of a tokenizer."""
