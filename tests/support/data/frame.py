"""A DataFrame as far as hpcai uses one, so that tests need no pandas."""

import numpy as np


class Frame:
    """Columns by name, in order."""

    def __init__(self, **columns):
        self.found = columns

    @property
    def columns(self):
        return [*self.found]

    def __getitem__(self, key):
        if isinstance(key, str):
            return self.found[key]
        names = self.columns if isinstance(key, slice) else key
        return Frame(
            **{
                name: self.found[name][key] if isinstance(key, slice) else self.found[name]
                for name in names
            }
        )

    def __len__(self):
        return len(next(iter(self.found.values())))

    def __array__(self, dtype=None, copy=None):
        return np.stack([*self.found.values()], 1)
