// Steps of Hogwild! on sparse samples. hpcai/ops/reference/sparse.py says what they compute, and sparse.py why in this way.
#pragma once
#include <cstddef>
#include <cstdint>

namespace hpcai::cpu {

// The bits of a cell as Python packs it.
struct Cell {
    float value;
    std::uint32_t feature;
};

// Rows in CSR form. The parameters of a row's first `heads` cells are in the shared table.
struct SparseSamples {
    const Cell* cells;
    const std::int64_t *starts, *heads, *labels;
};

// Steps for `count` rows, of which each rank takes `share` at a time. Those before ends[i] have the learning rate rates[i].
struct SparseWork {
    const std::int64_t *rows, *ends;
    const double* rates;
    double* losses;
    std::int64_t* taken;
    std::int64_t count, share, ranks;
};

// weight: (features); factors: (features, columns - 1); shared: (places, columns), whose first row begins with the bias.
template <class T>
struct SparseModel {
    T *weight, *factors, *shared;
    const T* curvature;
    std::size_t places, columns;
};

template <class T>
void sparse_steps(const SparseModel<T>& model, const SparseSamples& samples, const SparseWork& work);

// Put the cells of kept features first in each row, and count them. kept: (places).
void put_first(Cell* cells, std::int64_t* heads, const std::int64_t* starts, const std::int64_t* kept, std::size_t rows, std::size_t places);

// Read lines of text, `label feature:value ...`. labels, lengths: room for as many samples as lines; cells: for as many as colons.
// Returns the number of samples; -1 for a line that is none, or has a number that wants more care than is taken here.
std::int64_t read_samples(const char* text, std::size_t bytes, double* labels, std::int64_t* lengths, Cell* cells);

}  // namespace hpcai::cpu
