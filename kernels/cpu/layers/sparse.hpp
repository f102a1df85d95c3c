// Hogwild! steps on sparse samples. hpcai/ops/reference/sparse.py defines them, and
// hpcai/ops/sparse.py explains the design.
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

// Steps for `count` rows, of which each rank takes `share` at a time. Those before ends[i] have the
// learning rate rates[i].
struct SparseWork {
    const std::int64_t *rows, *ends;
    const double* rates;
    double* losses;
    std::int64_t* taken;
    std::int64_t count, share, ranks;
};

// weight: (features); factors: (features, columns - 1); shared: (slots, columns), whose first row
// begins with the bias.
template <class T>
struct SparseModel {
    T *weight, *factors, *shared;
    const T* curvature;
    std::size_t places, columns;
};

template <class T>
void sparse_steps(const SparseModel<T>& model, const SparseSamples& samples,
                  const SparseWork& work);

// Move the cells of the features in `kept` (slots) to the front of each row, and count them.
void put_first(Cell* cells, std::int64_t* heads, const std::int64_t* starts,
               const std::int64_t* kept, std::size_t rows, std::size_t places);

// Parse lines `label feature:value ...`. labels and lengths need an element for each line, cells
// for each colon. Returns the number of samples; -1 for a line that is not a sample, or has a
// number that needs a more careful parser.
std::int64_t read_samples(const char* text, std::size_t bytes, double* labels,
                          std::int64_t* lengths, Cell* cells);

}  // namespace hpcai::cpu
