// The loops of hpcai/ops/{fused,sequence,gated}.py for f32, so that a training run starts without
// Numba.
#pragma once
#include <nanobind/nanobind.h>

namespace hpcai::cpu {

// Adds the submodule `fused`. Each function has the name, the arguments and the bits of its twin in
// Numba. It returns NotImplemented for arrays of another dtype, and for those that are not
// contiguous.
void add_fused(nanobind::module_& module);

}  // namespace hpcai::cpu
