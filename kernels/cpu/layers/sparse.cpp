#include "sparse.hpp"

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

namespace hpcai::cpu {
namespace {

// Rows come in random order, so most data of a step is in no cache. It is prefetched some samples
// ahead: a row's start by 2 kAhead, its cells by kAhead, their parameters by kSoon.
constexpr std::int64_t kAhead = 8;
constexpr std::int64_t kSoon = 2;
constexpr std::int64_t kCellsInLine = 8;

// A function that only prefetches must be inlined, else GCC removes it as having no effect.
#define HPCAI_PREFETCHES [[gnu::always_inline]] inline

// The sum of log(1 + odds) over samples. Their product is taken first, so that hundreds need one
// logarithm.
class SumOfLogs {
public:
    // log_odds: the logarithm of odds, which is the result where these are too large for a product,
    // or NaN.
    void add(double odds, double log_odds) {
        if (1 + odds < kLarge) {
            product_ *= 1 + odds;
            if (product_ > kLarge) flush();
        } else {
            sum_ += log_odds;
        }
    }
    double total() {
        flush();
        return sum_;
    }

private:
    static constexpr double kLarge = 1e150;
    void flush() { sum_ += std::log(std::exchange(product_, 1.0)); }
    double product_ = 1;
    double sum_ = 0;
};

// A weight and, if kPairs, factors for each slot. A feature's slot is its number; the shared table
// drops the upper bits.
template <class T, bool kPairs>
struct Table {
    T *weight, *factors;
    std::size_t weight_step, factors_step;
    std::uint32_t mask;

    T& weight_of(Cell cell) const {
        return weight[(cell.feature & mask) * (kPairs ? weight_step : 1)];
    }
    T* factors_of(Cell cell) const { return factors + (cell.feature & mask) * factors_step; }
};

template <class T, bool kPairs>
class Steps {
public:
    Steps(const SparseModel<T>& model, const SparseSamples& samples, const SparseWork& work)
        : model_(model),
          samples_(samples),
          work_(work),
          width_(model.columns - 1),
          copies_(model.shared, model.shared + model.places * model.columns),
          before_(copies_),
          sums_(width_),
          squares_(width_),
          common_{model.weight, model.factors, 1, width_, ~0u},
          local_{copies_.data(), copies_.data() + 1, model.columns, model.columns,
                 std::uint32_t(model.places - 1)} {}

    void run() {
        std::int64_t part = 0;
        for (std::int64_t at;
             (at = __atomic_fetch_add(work_.taken, work_.share, __ATOMIC_RELAXED)) < work_.count;) {
            const std::int64_t end = std::min(at + work_.share, work_.count);
            while (at < end) {
                while (work_.ends[part] <= at) ++part;
                const std::int64_t until = std::min(end, work_.ends[part]);
                work_.losses[part] += learn(at, until, work_.rates[part]);
                at = until;
            }
            exchange(work_.rates[part]);
        }
    }

private:
    double learn(std::int64_t begin, std::int64_t end, double rate) {
        SumOfLogs losses;
        for (std::int64_t i = begin; i < end; ++i) {
            prefetch_rows(i);
            const std::int64_t row = work_.rows[i];
            const Cell* first = samples_.cells + samples_.starts[row];
            const Cell* last = samples_.cells + samples_.starts[row + 1];
            const Cell* others = first + samples_.heads[row];
            if constexpr (kPairs) {
                std::fill(sums_.begin(), sums_.end(), T(0));
                std::fill(squares_.begin(), squares_.end(), T(0));
            }
            double z = copies_[0] + score(local_, first, others) + score(common_, others, last);
            for (std::size_t k = 0; kPairs && k < width_; ++k)
                z += (double(sums_[k]) * sums_[k] - squares_[k]) / 2;
            const double sign = samples_.labels[row] ? 1 : -1;
            const double odds = std::exp(-sign * z);
            // while the processor waits for the exponential
            if (i + kSoon < end) prefetch_parameters(work_.rows[i + kSoon]);
            losses.add(odds, -sign * z);
            const T change_scale = T(rate * sign * (1 - 1 / (1 + odds)));
            copies_[0] += change_scale;
            change(local_, first, others, change_scale);
            change(common_, others, last, change_scale);
        }
        return losses.total();
    }

    // Add to the sums over factors, and return the sum over weights.
    double score(const Table<T, kPairs>& table, const Cell* cell, const Cell* end) {
        // two sums, since an addition waits for the one before
        double z = 0;
        double odd = 0;
        if constexpr (!kPairs) {
            for (; end - cell > 1; cell += 2) {
                z += table.weight_of(cell[0]) * cell[0].value;
                odd += table.weight_of(cell[1]) * cell[1].value;
            }
        }
        for (; cell != end; ++cell) {
            z += table.weight_of(*cell) * cell->value;
            if constexpr (kPairs) {
                const T* factors = table.factors_of(*cell);
                T* __restrict sums = sums_.data();
                T* __restrict squares = squares_.data();
                for (std::size_t k = 0; k < width_; ++k) {
                    const T part = factors[k] * cell->value;
                    sums[k] += part;
                    squares[k] += part * part;
                }
            }
        }
        return z + odd;
    }

    void change(const Table<T, kPairs>& table, const Cell* cell, const Cell* end, T change_scale) {
        for (; cell != end; ++cell) {
            const T step = change_scale * cell->value;
            table.weight_of(*cell) += step;
            if constexpr (kPairs) {
                T* __restrict factors = table.factors_of(*cell);
                const T* __restrict sums = sums_.data();
                for (std::size_t k = 0; k < width_; ++k)
                    factors[k] += step * (sums[k] - factors[k] * cell->value);
            }
        }
    }

    // Add a part of the copy's changes to the shared table, and copy the table again.
    void exchange(double rate) {
        const std::size_t columns = kPairs ? model_.columns : 1;
        const T total_rate = T(rate * double(work_.share));
        const T ranks = T(work_.ranks);
        T* __restrict local = copies_.data();
        T* __restrict before = before_.data();
        T* __restrict shared = model_.shared;
        for (std::size_t place = 0; place < model_.places; ++place) {
            const T pull = total_rate * model_.curvature[place];
            const T part = (1 + pull) / (1 + ranks * pull);
            for (std::size_t at = place * columns; at < (place + 1) * columns; ++at) {
                const T merged = shared[at] + part * (local[at] - before[at]);
                shared[at] = merged;
                before[at] = merged;
                local[at] = merged;
            }
        }
    }

    HPCAI_PREFETCHES void prefetch_rows(std::int64_t i) const {
        if (i + 2 * kAhead < work_.count) {
            const std::int64_t row = work_.rows[i + 2 * kAhead];
            __builtin_prefetch(samples_.starts + row);
            __builtin_prefetch(samples_.heads + row);
            __builtin_prefetch(samples_.labels + row);
        }
        if (i + kAhead < work_.count) {
            const std::int64_t row = work_.rows[i + kAhead];
            for (std::int64_t j = samples_.starts[row]; j < samples_.starts[row + 1];
                 j += kCellsInLine)
                __builtin_prefetch(samples_.cells + j);
        }
    }

    HPCAI_PREFETCHES void prefetch_parameters(std::int64_t row) const {
        for (std::int64_t j = samples_.starts[row] + samples_.heads[row];
             j < samples_.starts[row + 1]; ++j) {
            __builtin_prefetch(&common_.weight_of(samples_.cells[j]), 1);
            if constexpr (kPairs) __builtin_prefetch(common_.factors_of(samples_.cells[j]), 1);
        }
    }

    const SparseModel<T> model_;
    const SparseSamples samples_;
    const SparseWork work_;
    const std::size_t width_;
    std::vector<T> copies_, before_, sums_, squares_;
    const Table<T, kPairs> common_, local_;
};

}  // namespace

template <class T>
void sparse_steps(const SparseModel<T>& model, const SparseSamples& samples,
                  const SparseWork& work) {
    if (model.factors)
        Steps<T, true>(model, samples, work).run();
    else
        Steps<T, false>(model, samples, work).run();
}
template void sparse_steps(const SparseModel<float>&, const SparseSamples&, const SparseWork&);
template void sparse_steps(const SparseModel<double>&, const SparseSamples&, const SparseWork&);

void put_first(Cell* cells, std::int64_t* heads, const std::int64_t* starts,
               const std::int64_t* kept, std::size_t rows, std::size_t places) {
    std::vector<Cell> others;
    for (std::size_t row = 0; row < rows; ++row) {
        Cell* const first = cells + starts[row];
        Cell* next = first;
        others.clear();
        for (const Cell* cell = first; cell != cells + starts[row + 1]; ++cell) {
            if (kept[cell->feature & (places - 1)] == std::int64_t(cell->feature))
                *next++ = *cell;
            else
                others.push_back(*cell);
        }
        heads[row] = next - first;
        std::copy(others.begin(), others.end(), next);
    }
}

}  // namespace hpcai::cpu
