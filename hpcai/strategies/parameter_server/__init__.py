"""Synchronous and asynchronous parameter servers."""
