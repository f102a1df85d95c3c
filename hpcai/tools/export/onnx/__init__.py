"""Writes models as ONNX files, which other runtimes run without hpcai."""
