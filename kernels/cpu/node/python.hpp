// The class Node for Python, with its fast path: from Python's call to the barrier without checks in Python.
#pragma once
#include <nanobind/nanobind.h>

#include <cstdint>

namespace hpcai::cpu {

constexpr std::uint64_t kShapeFactor = 1000003;
constexpr int kShapeBits = 61;

void add_node(nanobind::module_& module);

}  // namespace hpcai::cpu
