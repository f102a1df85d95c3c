"""With this folder's parent on the path, `import cupy` gives the real cupy on a simulated GPU; see
../README.md.
"""


def _become_cupy() -> None:
    import sys
    from pathlib import Path

    root = str(Path(__file__).parents[3])
    if root not in sys.path:
        sys.path.append(root)
    from tests.standin.simulated import install

    install.load_cupy_into(sys.modules[__name__])


_become_cupy()
