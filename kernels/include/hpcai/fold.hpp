// fold: acc[i] = acc[i] OP x[i], the one arithmetic step of every reduction between ranks.
// 16-bit values are folded into an f32 accumulator and rounded once, at the end, by `cast`.
// CPUs and GPUs compile this same arithmetic, so that they give the same bits.
#pragma once
#include "hpcai/half.hpp"

namespace hpcai {

// These change nothing. They let one template serve all types, beside the 16-bit ones of half.hpp.
HPCAI_TILE float widen(float x) { return x; }
HPCAI_TILE double widen(double x) { return x; }
HPCAI_TILE std::int32_t widen(std::int32_t x) { return x; }
HPCAI_TILE std::int64_t widen(std::int64_t x) { return x; }
HPCAI_TILE void narrow(float x, float& out) { out = x; }

// Integers wrap, as in numpy. The arithmetic is unsigned, since signed overflow is undefined.
struct Sum {
    HPCAI_TILE static float apply(float a, float b) { return a + b; }
    HPCAI_TILE static double apply(double a, double b) { return a + b; }
    HPCAI_TILE static std::int32_t apply(std::int32_t a, std::int32_t b) {
        return std::int32_t(std::uint32_t(a) + std::uint32_t(b));
    }
    HPCAI_TILE static std::int64_t apply(std::int64_t a, std::int64_t b) {
        return std::int64_t(std::uint64_t(a) + std::uint64_t(b));
    }
};
struct Prod {
    HPCAI_TILE static float apply(float a, float b) { return a * b; }
    HPCAI_TILE static double apply(double a, double b) { return a * b; }
    HPCAI_TILE static std::int32_t apply(std::int32_t a, std::int32_t b) {
        return std::int32_t(std::uint32_t(a) * std::uint32_t(b));
    }
    HPCAI_TILE static std::int64_t apply(std::int64_t a, std::int64_t b) {
        return std::int64_t(std::uint64_t(a) * std::uint64_t(b));
    }
};
// A NaN on either side wins, as in numpy.maximum and numpy.minimum, so that one rank's NaN reaches
// all ranks. `a != a` tests for it, and also compiles for integers.
struct Max {
    template <class T>
    HPCAI_TILE static T apply(T a, T b) {
        return (a > b || a != a) ? a : b;
    }
};
struct Min {
    template <class T>
    HPCAI_TILE static T apply(T a, T b) {
        return (a < b || a != a) ? a : b;
    }
};

// The operation is chosen at run time, for kernels that wait for memory anyway.
// One GPU kernel then serves all operations, which leaves fewer to compile at first use.
struct RuntimeOp {
    int op;  // 0 sum, 1 max, 2 min, 3 prod
    template <class T>
    HPCAI_TILE T apply(T a, T b) const {
        if (op == 0) return Sum::apply(a, b);
        if (op == 1) return Max::apply(a, b);
        if (op == 2) return Min::apply(a, b);
        return Prod::apply(a, b);
    }
};

// The accumulator has a type of its own, so that 16-bit values are not rounded after each term.
template <class Op, class Acc, class X>
HPCAI_TILE void fold(Acc* acc, const X* x, std::size_t n, Op op = {}) {
    for (std::size_t i = 0; i < n; ++i) acc[i] = op.apply(acc[i], widen(x[i]));
}

// Through f32, so that each type needs only its own `widen` and `narrow`.
template <class Out, class X>
HPCAI_TILE void cast(Out* __restrict out, const X* __restrict x, std::size_t n) {
    for (std::size_t i = 0; i < n; ++i) narrow(widen(x[i]), out[i]);
}

// Integers truncate towards zero, as in C and in NCCL's average.
// A true division, since a product with the reciprocal would round differently.
template <class T>
HPCAI_TILE void divide(T* x, T divisor, std::size_t n) {
    for (std::size_t i = 0; i < n; ++i) x[i] = x[i] / divisor;
}

}  // namespace hpcai
