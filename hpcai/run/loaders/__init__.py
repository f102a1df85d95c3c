"""The batches of `Run.batches`: each kind of loader, and how a resume finds its position."""
