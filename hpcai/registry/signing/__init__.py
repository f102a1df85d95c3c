"""Who made a model: signatures with keys, and their bundles. Knows neither arrays nor ranks."""
