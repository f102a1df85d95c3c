#!/usr/bin/env bash
# `make compilers`: build a wheel with each compiler, and run the tests of the kernels on it. They hold digests of sums, so all
# compilers must give the same bits. The name `aarch64` cross-compiles instead, and tests under QEMU, also with MPI; it
# needs Debian with g++-aarch64-linux-gnu and qemu-user, and MPICH's mpirun.
set -euo pipefail
cd "$(dirname "$0")/../.."
export HPCAI_KERNELS=required
unset PYTHONPATH
unset HPCAI_CUPY  # the copy has no simulated GPU, whose kernels these compilers would not build anyway
TESTS=(tests/ops/test_{native,wire,threads,blocks,integers,products,sequence,levels,int4,pruned,images,tables}.py tests/comm/transport/shared_memory/test_node{,_failures}.py)

# Debian's Python for ARM with the tests' packages, as ./python-aarch64.
emulated_python() {
    local root=$PWD/aarch64 package
    mkdir -p "$root"/apt/{lists,archives}/partial && touch "$root/apt/status"
    local apt=(apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o "Dir::State::Lists=$root/apt/lists"
               -o "Dir::State::status=$root/apt/status" -o "Dir::Cache=$root/apt")
    "${apt[@]}" update
    "${apt[@]}" install --download-only --no-install-recommends python3 libpython3-dev libstdc++6
    for package in "$root"/apt/archives/*.deb; do dpkg -x "$package" "$root"; done
    printf '#!/bin/bash\nPYTHONHOME=%q exec qemu-aarch64 -cpu neoverse-n1 -0 "$0" -L %q %q "$@"\n' \
        "$root/usr" "$root" "$root/usr/bin/python3" > python-aarch64
    chmod +x python-aarch64
    version=$(./python-aarch64 -c 'import sysconfig; print(sysconfig.get_python_version())')
    local wheels=(--only-binary=:all: --python-version "$version" --platform manylinux_2_28_aarch64 --platform manylinux2014_aarch64)
    pip install -q --no-warn-conflicts --target "$root/usr/lib/python3/dist-packages" "${wheels[@]}" \
        nanobind numpy numba ml_dtypes threadpoolctl tqdm jsonschema PyYAML xxhash mpi4py pytest pytest-mpi pytest-timeout hypothesis
    pip download -q "${wheels[@]}" -d "$root/mpich" mpich  # --target would drop its library
    python -m zipfile -e "$root"/mpich/*.whl "$root/mpich"
}

for compiler in "$@"; do
    tree=$(mktemp -d)
    trap 'rm -rf "$tree"' EXIT
    git ls-files -coz --exclude-standard | xargs -0 cp --parents -t "$tree"
    pushd "$tree" > /dev/null
    echo "== $compiler"
    if [ "$compiler" = aarch64 ]; then
        emulated_python
        python=$tree/python-aarch64
        cmake -S . -B build -DCMAKE_BUILD_TYPE=Release -DCMAKE_SYSTEM_NAME=Linux -DCMAKE_SYSTEM_PROCESSOR=aarch64 \
            -DCMAKE_CXX_COMPILER=aarch64-linux-gnu-g++ -DCMAKE_CXX_FLAGS="-idirafter $tree/aarch64/usr/include" \
            -DPython_EXECUTABLE="$python" -DPython_INCLUDE_DIR="$tree/aarch64/usr/include/python$version" > /dev/null
        cmake --build build -j 2 > /dev/null
        cp build/_native*.so hpcai
        # QEMU has no cross-memory attach.
        MPI4PY_LIBMPI=$(echo "$tree"/aarch64/mpich/*/data/lib/libmpi.so.12) MPIR_CVAR_CH4_CMA_ENABLE=0 \
            mpirun -n 4 "$python" -m pytest -q -rf --tb=short --timeout 900 tests/comm/calls/test_same_bytes.py
    else
        python=python
        # Debian's Python has a header there, and conda-forge's compilers do not look for it.
        CXX=$compiler CXXFLAGS="-idirafter /usr/include" pip wheel -q --no-deps -w wheel .
        python -m zipfile -e wheel/*.whl .
    fi
    "$python" -c 'import os, numpy, hpcai._native as kernels; assert kernels.__file__.startswith(os.getcwd()); print(kernels.lanes())'
    "$python" -m pytest -q -rf --tb=short tests/comm/calls/test_same_bytes.py
    "$python" -m pytest -q -rf --tb=short -k "not numba and not device and not older_instruction and not the_text_for" "${TESTS[@]}"
    popd > /dev/null
    rm -rf "$tree"
done
