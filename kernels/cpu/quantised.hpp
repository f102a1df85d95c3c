// The products of quantised numbers for one instruction set. levels.cpp, levels_avx2.cpp and levels_vnni.cpp choose it by a pragma, name
// the namespace LEVELS, define the following in it, and include this file:
//   Sums       the sums of 16 columns, with zeros() and store()
//   Level      an input of 8 bits in memory; kDeep of them are 32 bits, which one step multiplies with as many weights of each column
//   load(...)  the weights of such a step;  add(sums, inputs, weights)  adds its products
//   Pairs      two weights of 16 bits for each column, with load_pairs(), first_bits(): the first 4 of each, and shifted(): without these;
//              add(sums, inputs, pairs)  adds the products with two inputs of 16 bits
//   kRows, kPanels   rows of a tile, and the panels beside each other in a tile of several rows
#pragma once
#include "int4.hpp"
#include "levels.hpp"
#include "levels_table.hpp"

namespace hpcai::cpu::LEVELS {

extern const Levels kTable;
const Levels kTable = {pack, product, int4_product};

}  // namespace hpcai::cpu::LEVELS
