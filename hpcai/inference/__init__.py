"""Models restored from checkpoints, ready to compute: scores, metrics and text generation."""
