"""Makes a checkpoint's model smaller: pruning, distillation and quantization."""
