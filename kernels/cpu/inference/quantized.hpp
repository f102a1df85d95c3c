// The quantized matmuls for one instruction set. levels.cpp, levels_avx2.cpp and levels_vnni.cpp
// name the namespace LEVELS, define the following in it, and include this file:
//   Sums       the sums of 16 columns, with zeros() and store()
//   Level      an input of 8 bits as it lies in memory. kStepInputs of them are 32 bits, which one
//   step
//              multiplies with as many weights of each column.
//   load       returns the weights of such a step
//   Pairs      two weights of 16 bits for each column, with load_pairs(); low_nibbles() keeps the
//              low 4 bits of each, and shifted() drops them
//   add        add(sums, inputs, weights) adds the products of a step, and add(sums, inputs, pairs)
//              those with two inputs of 16 bits
//   kRows      the rows of a tile
//   kPanels    the panels side by side in a tile of several rows
#pragma once
#include "int4.hpp"
#include "levels.hpp"
#include "levels_table.hpp"

namespace hpcai::cpu::LEVELS {

extern const Levels kTable;
const Levels kTable = {pack, product, int4_product};

}  // namespace hpcai::cpu::LEVELS
