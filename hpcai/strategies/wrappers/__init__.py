"""Strategies that wrap another strategy and add one feature, such as compression or pruning."""
