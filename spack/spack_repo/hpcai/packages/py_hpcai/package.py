"""hpcai's recipe for Spack 1.0 and later. tests/test_spack.py compares it with pyproject.toml."""

from pathlib import Path

from spack.package import *
from spack_repo.builtin.build_systems.python import PythonPackage


class PyHpcai(PythonPackage):
    """MPI-native distributed training on arrays."""

    # The clone that has this recipe. PyPI's hpcai is another project.
    git = Path(__file__).resolve().parents[5].as_uri()

    license("Apache-2.0")

    version("main", branch="main")

    variant("plot", default=False, description="Reports and plots of runs and benchmarks")
    variant("torch", default=False, description="The backend for PyTorch")

    with default_args(type="build"):
        depends_on("cxx")
        depends_on("cmake@3.19:")
        depends_on("ninja")
        depends_on("py-scikit-build-core@0.11:")
        depends_on("py-setuptools@77:")
        depends_on("py-nanobind@2.4:")

    with default_args(type=("build", "link", "run")):
        depends_on("python@3.11:")
        depends_on("py-numpy@2:")

    # The kernels link no MPI: they call the library that mpi4py has loaded.
    with default_args(type="run"):
        depends_on("py-mpi4py@4.0:")
        depends_on("py-numba@0.61:")
        depends_on("py-pyyaml@6.0:")
        depends_on("py-xxhash@3.5:")
        depends_on("py-ml-dtypes@0.5:")
        depends_on("py-threadpoolctl@3.5:")
        depends_on("py-jsonschema@4.20:")
        depends_on("py-tqdm@4.66.1:")
        depends_on("py-pyarrow@17:")
        depends_on("arrow+compute+parquet+lz4+snappy+zlib+zstd")
        depends_on("py-matplotlib@3.9:", when="+plot")
        depends_on("py-torch@2.6:", when="+torch")

    conflicts("%gcc@:8")
    conflicts("^py-ml-dtypes@0.7.0", msg="ml_dtypes 0.7.0 takes a second to import")

    # Spack's test would import all packages, also those of extras.
    import_modules = ["hpcai", "hpcai._native"]

    def setup_build_environment(self, env):
        """Fail instead of installing without kernels."""
        env.set("HPCAI_KERNELS", "required")
