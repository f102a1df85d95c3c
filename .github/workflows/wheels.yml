name: wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheels:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, processor: x86_64}
          - {runner: ubuntu-24.04-arm, processor: aarch64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # It has all supported Pythons, and a glibc as old as that of RHEL 8.
    container:
      image: quay.io/pypa/manylinux_2_28_${{ matrix.processor }}
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: make dist PYTHON=python3.11
      - uses: actions/upload-artifact@v4
        with:
          name: hpcai-${{ matrix.processor }}
          path: dist/
