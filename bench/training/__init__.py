"""Steps, accuracy, data and checkpoints."""
