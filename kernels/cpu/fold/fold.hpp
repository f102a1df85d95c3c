// Entry points of the CPU kernels: element types and operations as small integers, memory as
// pointers. Long arrays take the rank's threads.
#pragma once
#include <cstddef>

#include "../base/tables.hpp"

namespace hpcai::cpu {

#define HPCAI_TYPES(EACH) \
    EACH(F16)             \
    EACH(BF16)            \
    EACH(F32)             \
    EACH(F64)             \
    EACH(I32)             \
    EACH(I64)             \
    EACH(I8)              \
    EACH(I16)             \
    EACH(UI8)             \
    EACH(UI16)            \
    EACH(UI32)            \
    EACH(UI64)            \
    EACH(C64)             \
    EACH(C128)            \
    EACH(BYTES)
#define HPCAI_OPS(EACH) \
    EACH(SUM)           \
    EACH(MAX)           \
    EACH(MIN)           \
    EACH(PROD)          \
    EACH(BAND)          \
    EACH(BOR)           \
    EACH(BXOR)
enum Type : int { HPCAI_TYPES(HPCAI_MEMBER) };
enum Op : int { HPCAI_OPS(HPCAI_MEMBER) };

std::size_t itemsize_of(Type type);

// acc OP= x. acc has the type of x, or f32 where x has 16-bit floats. False: no such combination,
// as MAX of C64.
bool fold(Type type, Op op, void* acc, const void* x, std::size_t n);
// out = x, rounded to nearest even: between f32 and a 16-bit type.
bool cast(Type to, Type from, void* out, const void* x, std::size_t n);
// x /= divisor, for the mean.
bool divide(Type type, void* x, long divisor, std::size_t n);

// outs[o][i] = xs[0][i] OP xs[1][i] OP ..., / divisor, for from <= i < to. 16-bit values go through
// f32. Only this function has the bitwise operations, for integers.
bool fold_ranks(Type type, Op op, void* const* outs, int n_outs, const void* const* xs, int ranks,
                long divisor, std::size_t from, std::size_t to);

}  // namespace hpcai::cpu
