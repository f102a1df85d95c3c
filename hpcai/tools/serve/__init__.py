"""The HTTP server for checkpoints: OpenAI's completions and the Open Inference Protocol."""
