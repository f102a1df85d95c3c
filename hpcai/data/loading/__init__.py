"""The loader: batches from files of any size, each sample once per epoch, on any ranks."""
