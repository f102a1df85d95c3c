"""Steps before training: loading data, checking memory and choosing the compression."""
