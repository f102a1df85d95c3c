name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
        mpi: [mpich, openmpi]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: make test MPI=${{ matrix.mpi }}
        env:
          HPCAI_KERNELS: required

  all:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests of Slurm and of network namespaces need root, and Debian's packages.
    container:
      image: python:3.11-bookworm
      options: --init --privileged --shm-size 4g
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run
