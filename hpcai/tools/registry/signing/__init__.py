"""Model signatures: keys and bundles. This package knows neither arrays nor ranks."""
