"""One model on many ranks: data, tensor and pipeline parallelism, and ZeRO sharding."""
