"""The process group: its calls, their order, its start and end, and what replaces Gloo by it."""
