"""gymnasium, which no other file imports."""

try:
    import gymnasium as gymnasium
except ModuleNotFoundError as error:
    if error.name != "gymnasium":
        raise
    raise ModuleNotFoundError(
        "hpcai.rl needs the package gymnasium: pip install gymnasium", name="gymnasium"
    ) from None
