"""Models restored from checkpoints, ready to compute: scores and text generation."""
