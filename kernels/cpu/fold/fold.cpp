#include "fold.hpp"

#include <limits>
#include <type_traits>

#include "../base/float_mode.hpp"
#include "fold_table.hpp"
#include "fold_types.hpp"
#include "hpcai/fold_ranks.hpp"
#include "../base/parallel.hpp"
#include "../base/simd.hpp"

// Every such processor has NEON, so its folds need no file with compiler options of its own.
#if defined(__aarch64__)
#define FOLDS fold_neon
#include "fold_simd.hpp"
#endif

namespace hpcai::cpu {
namespace {

// An operation whose only NaN is the positive quiet one: processors and compilers differ in which
// NaN a sum gives.
template <class Operation>
struct CanonicalNan {
    template <class T>
    HPCAI_TILE static T apply(T a, T b) {
        const T result = Operation::apply(a, b);
        if constexpr (std::is_floating_point_v<T>)
            return result != result ? std::numeric_limits<T>::quiet_NaN() : result;
        else
            return result;
    }
};

// The loops of include/hpcai, on pointers without types.
template <class Operation, class X>
struct Reduction {
    using Accumulator = decltype(widen(X{}));

    HPCAI_TILE static void fold(void* acc, const void* x, std::size_t n) {
        hpcai::fold<CanonicalNan<Operation>>(static_cast<Accumulator*>(acc),
                                             static_cast<const X*>(x), n);
    }
    HPCAI_TILE static void fold_ranks(void* const* outs, int n_outs, const void* const* xs,
                                      int ranks, long divisor, std::size_t from, std::size_t to) {
        hpcai::fold_ranks<CanonicalNan<Operation>>(reinterpret_cast<X* const*>(outs), n_outs,
                                                   reinterpret_cast<const X* const*>(xs), ranks,
                                                   Accumulator(divisor), from, to);
    }
};

template <class Out, class X>
void cast_loop(void* out, const void* x, std::size_t n) {
    hpcai::cast(static_cast<Out*>(out), static_cast<const X*>(x), n);
}

template <class T>
void divide_as(void* x, long divisor, std::size_t n) {
    parallel_for(n, sizeof(T), [=](std::size_t i, std::size_t count) {
        vectorized<hpcai::divide<T>>(static_cast<T*>(x) + i, T(divisor), count);
    });
}

// Types that fold_simd.hpp has need only the baseline here.
template <class X, auto Loop>
constexpr auto compiled() {
    if constexpr (std::is_same_v<decltype(widen(X{})), float>)
        return &Vectorized<Loop>::baseline;
    else
        return vectorized<Loop>;
}

template <class X, class... Operations>
constexpr Reductions reductions_by() {
    return {{compiled<X, Reduction<Operations, X>::fold_ranks>()...},
            {compiled<X, Reduction<Operations, X>::fold>()...}};
}

template <class X>
constexpr Reductions kReductions = reductions_by<X, Sum, Max, Min, Prod>();
template <class X>
constexpr Reductions kWrapping = reductions_by<X, WrappingSum, Max, Min, WrappingProd>();

// Complex numbers have only the product here: their sum is that of twice as many real numbers.
template <class T>
struct ComplexProduct {
    using C = Complex<T>;

    static void fold(void* acc, const void* x, std::size_t n) {
        for (std::size_t i = 0; i < n; ++i)
            static_cast<C*>(acc)[i] = times(static_cast<C*>(acc)[i], static_cast<const C*>(x)[i]);
    }
    static void fold_ranks(void* const* outs, int n_outs, const void* const* xs, int ranks, long,
                           std::size_t from, std::size_t to) {
        for (std::size_t i = from; i < to; ++i) {
            C product = static_cast<const C*>(xs[0])[i];
            for (int r = 1; r < ranks; ++r)
                product = times(product, static_cast<const C*>(xs[r])[i]);
            for (int o = 0; o < n_outs; ++o) static_cast<C*>(outs[o])[i] = product;
        }
    }
    static constexpr Reductions kTable = {{nullptr, nullptr, nullptr, fold_ranks},
                                          {nullptr, nullptr, nullptr, fold}};
};

// Bitwise operations are the same for all integers, so they fold bytes.
struct BitAnd {
    template <class T>
    HPCAI_TILE static T apply(T a, T b) {
        return T(a & b);
    }
};
struct BitOr {
    template <class T>
    HPCAI_TILE static T apply(T a, T b) {
        return T(a | b);
    }
};
struct BitXor {
    template <class T>
    HPCAI_TILE static T apply(T a, T b) {
        return T(a ^ b);
    }
};
constexpr Reductions kBitwise = reductions_by<std::uint8_t, BitAnd, BitOr, BitXor>();

static_assert(F16 == 0 && BF16 == 1 && F32 == 2 && F64 == 3 && I32 == 4 && I64 == 5 && I8 == 6 &&
                  I16 == 7 && UI8 == 8 && UI16 == 9 && UI32 == 10 && UI64 == 11 && C64 == 12 &&
                  C128 == 13 && SUM == 0 && MAX == 1 && MIN == 2 && PROD == 3,
              "the tables' order");

constexpr Reductions kOtherTypes[] = {
    kReductions<double>,           kReductions<std::int32_t>,      kReductions<std::int64_t>,
    kWrapping<std::int8_t>,        kWrapping<std::int16_t>,        kWrapping<std::uint8_t>,
    kWrapping<std::uint16_t>,      kWrapping<std::uint32_t>,       kWrapping<std::uint64_t>,
    ComplexProduct<float>::kTable, ComplexProduct<double>::kTable,
};
[[maybe_unused]] constexpr Folds kBaseline = {
    {kReductions<fp16>, kReductions<bf16>, kReductions<float>},
    {cast_loop<float, fp16>, cast_loop<float, bf16>},
    {cast_loop<fp16, float>, cast_loop<bf16, float>},
    nullptr,
};

bool is_complex(Type type) { return type == C64 || type == C128; }
Type part_of(Type complex) { return complex == C64 ? F32 : F64; }
bool is_known(Type type, Op op) {
    return type >= F16 && type < BYTES && op >= SUM && op <= PROD &&
           (!is_complex(type) || op == PROD);
}
const Reductions& reductions(Type type) {
    return type <= F32 ? folds().reductions[type] : kOtherTypes[type - F64];
}

void in_parallel(Fold kernel, Type to, void* out, Type from, const void* x, std::size_t n) {
    parallel_for(n, std::max(itemsize_of(to), itemsize_of(from)),
                 [=](std::size_t i, std::size_t count) {
                     kernel(static_cast<char*>(out) + i * itemsize_of(to),
                            static_cast<const char*>(x) + i * itemsize_of(from), count);
                 });
}

}  // namespace

std::size_t itemsize_of(Type type) {
    static constexpr std::size_t kBytes[] = {2, 2, 4, 8, 4, 8, 1, 2, 1, 2, 4, 8, 8, 16, 1};
    static_assert(sizeof kBytes / sizeof *kBytes == BYTES + 1, "one for each type");
    return kBytes[type];
}

const Folds& folds() {
#if defined(HPCAI_AVX2)
    static const Folds& chosen = simd() == Simd::AVX512 ? fold_avx512::kTable
                                 : simd() == Simd::AVX2 ? fold_avx2::kTable
                                                        : kBaseline;
    return chosen;
#elif defined(__aarch64__)
    simd();  // checks the variable
    return fold_neon::kTable;
#else
    simd();  // checks the variable
    return kBaseline;
#endif
}

bool fold(Type type, Op op, void* acc, const void* x, std::size_t n) {
    if (is_complex(type) && op == SUM) {
        type = part_of(type);
        n *= 2;
    }
    if (!is_known(type, op)) return false;
    in_parallel(reductions(type).fold[op], type <= BF16 ? F32 : type, acc, type, x, n);
    return true;
}

bool fold_ranks(Type type, Op op, void* const* outs, int n_outs, const void* const* xs, int ranks,
                long divisor, std::size_t from, std::size_t to) {
    if (is_complex(type) && op == SUM) {
        type = part_of(type);
        from *= 2;
        to *= 2;
    }
    FoldRanks kernel;
    if (is_known(type, op)) {
        // the SIMD kernels would copy them to fill a register
        const bool few_floats = type == F32 && to - from <= 8;
        kernel = (few_floats ? kReductions<float> : reductions(type)).fold_ranks[op];
    } else {
        if (op < BAND || op > BXOR || type < I32 || type > UI64) return false;
        kernel = kBitwise.fold_ranks[op - BAND];
        divisor = 1;
        from *= itemsize_of(type);
        to *= itemsize_of(type);
        type = UI8;
    }
    parallel_sum(to - from, itemsize_of(type), ranks, [=](std::size_t i, std::size_t count) {
        kernel(outs, n_outs, xs, ranks, divisor, from + i, from + i + count);
    });
    return true;
}

bool cast(Type to, Type from, void* out, const void* x, std::size_t n) {
    const DefaultFloatMode mode;  // Arm rounds to fp16 as the mode says
    if (to == F32 && from <= BF16)
        in_parallel(folds().widen[from], to, out, from, x, n);
    else if (from == F32 && to <= BF16)
        in_parallel(folds().narrow[to], to, out, from, x, n);
    else
        return false;
    return true;
}

bool divide(Type type, void* x, long divisor, std::size_t n) {
    if (is_complex(type)) {
        type = part_of(type);
        n *= 2;
    }
    if (type == F32)
        divide_as<float>(x, divisor, n);
    else if (type == F64)
        divide_as<double>(x, divisor, n);
    else if (type == I32)
        divide_as<std::int32_t>(x, divisor, n);
    else if (type == I64)
        divide_as<std::int64_t>(x, divisor, n);
    else if (type == UI32)
        divide_as<std::uint32_t>(x, divisor, n);
    else if (type == UI64)
        divide_as<std::uint64_t>(x, divisor, n);
    else
        return false;
    return true;
}

}  // namespace hpcai::cpu
