// The kernels of layers for one instruction set. layers.cpp, layers_avx2.cpp and layers_avx512.cpp
// name the namespace LAYERS and the floats of a register, and include this file. As in
// fold_simd.hpp no code is shared between them, so that no function compiled for a newer processor
// is linked into the code for older ones.
#include "attention.hpp"
#include "convolution.hpp"
#include "images.hpp"
#include "layers_table.hpp"
#include "../inference/packed.hpp"
#include "../inference/paged.hpp"
#include "../inference/pruned.hpp"
#include "rows.hpp"

namespace hpcai::cpu::LAYERS {

extern const Layers kTable;
const Layers kTable = {product,
                       bias_gelu,
                       multiply_and_sum,
                       column_sums,
                       row_max,
                       row_exponentials,
                       layer_norm,
                       layer_norm_backward,
                       layer_norm_gradients,
                       sum_of_squares,
                       attention,
                       attention_backward,
                       pack,
                       packed_product,
                       paged_attention,
                       pruned_product,
                       conv2d,
                       conv2d_gradients,
                       conv2d_backward,
                       group_norm,
                       group_norm_gradients,
                       group_norm_backward,
                       max_pool,
                       max_pool_backward,
                       relu,
                       gate,
                       grouped_attention};

}  // namespace hpcai::cpu::LAYERS
