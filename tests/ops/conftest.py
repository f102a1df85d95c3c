"""The kernels of quantized products for VNNI, on any processor: their text with each instruction as
a function (vnni.hpp).
"""

import ctypes
import shutil
import subprocess
from pathlib import Path

import pytest

KERNELS = Path(__file__).parents[2] / "kernels/cpu/inference"
ENTRIES = """
extern "C" void pack(std::uint8_t* packed, const std::int8_t* weight, long row, long column, std::size_t n, std::size_t k) {
    hpcai::cpu::levels_vnni::kTable.pack(packed, weight, row, column, n, k);
}
extern "C" void product(float* out, const float* x, const std::uint8_t* packed, const float* scales, const float* bias,
                        std::size_t m, std::size_t n, std::size_t k, float scale, float zero) {
    hpcai::cpu::levels_vnni::kTable.product(out, x, packed, scales, bias, m, n, k, scale, zero);
}
extern "C" void int4_product(float* out, const float* x, const std::uint8_t* packed, const float* bias, std::size_t m, std::size_t n,
                             std::size_t k, std::size_t group) {
    hpcai::cpu::levels_vnni::kTable.int4_product(out, x, packed, bias, m, n, k, group);
}
"""

KINDS = {int: ctypes.c_size_t, float: ctypes.c_float}


@pytest.fixture(scope="session")
def emulated(tmp_path_factory):
    """A function that calls a kernel by its name, with arrays, sizes and numbers."""
    compiler = shutil.which("c++")
    if compiler is None or not KERNELS.exists():
        pytest.skip("there is no C++ compiler, or no source")
    folder = tmp_path_factory.mktemp("vnni")
    text = (KERNELS / "levels_vnni.cpp").read_text()
    changed = text.replace("#include <immintrin.h>", '#include "vnni.hpp"')
    assert changed.count("vnni.hpp") == 1
    (folder / "emulated.cpp").write_text(changed + ENTRIES)
    flags = [
        "-std=c++17",
        "-O1",
        "-shared",
        "-fPIC",
        "-ffp-contract=off",
        f"-I{KERNELS}",
        f"-I{Path(__file__).parent}",
    ]
    subprocess.run(
        [compiler, *flags, folder / "emulated.cpp", "-o", folder / "emulated.so"], check=True
    )
    kernels = ctypes.CDLL(str(folder / "emulated.so"))

    def call(name, *passed):
        kernels[name](
            *(
                KINDS[type(argument)](argument)
                if type(argument) in KINDS
                else ctypes.c_void_p(argument.ctypes.data)
                for argument in passed
            )
        )

    return call
