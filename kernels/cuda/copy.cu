// Copies many arrays of any strides and float types (hpcai/ops/gpu/copy_launches.py). Each pair of
// arrays is cut into tiles, and a block takes a tile at a time.
//
//   copy_arrays(const long* table, long count, long tiles)
//       table: `count` times Pair, then the axes of all pairs
#include "pieces.hpp"

namespace hpcai::copy {

constexpr int kTileBytes = 16384;  // of the wider type
constexpr int kSide = 32;          // of a transposed tile

enum Method { kContiguous, kStrided, kTransposed };

struct Pair {
    long first_tile, first_axis;
    void* target;
    const void* source;
    long target_type, source_type, method, size, ndim;
};

// Strides count elements. Axis 0 is the target's fastest; in a transpose, axis 1 is the source's.
struct Axis {
    long length, target_stride, source_stride;
};

struct Offsets {
    long target, source;
};

HPCAI_TILE Offsets offsets_of(long index, const Axis* axes, long ndim) {
    Offsets at{0, 0};
#pragma unroll 1
    for (long k = 0; k < ndim; ++k) {
        const long outer = k + 1 < ndim ? index / axes[k].length : 0;
        const long position = index - outer * axes[k].length;
        at.target += position * axes[k].target_stride;
        at.source += position * axes[k].source_stride;
        index = outer;
    }
    return at;
}

template <class T>
struct To {
    HPCAI_TILE static T from(T x) { return x; }
    template <class S>
    HPCAI_TILE static T from(S x) {
        if constexpr (sizeof(T) == 8)
            return to_f32(x);
        else if constexpr (sizeof(S) == 8)
            return from_f32<T>(float(x));  // ml_dtypes, too, rounds twice on the way to bf16
        else
            return from_f32<T>(to_f32(x));
    }
};

// numpy rounds once. Rounding to odd on the way through f32 gives the same result.
template <>
template <>
HPCAI_TILE fp16 To<fp16>::from<double>(double x) {
    const double nearest = float(x);
    const bool rounded_away = x > 0 ? nearest > x : nearest < x;
    const std::uint32_t truncated = bits_of(float(x)) - rounded_away;
    return from_f32<fp16>(float_of(truncated | (nearest != x)));
}

template <class T, class S>
constexpr int kWider = sizeof(T) > sizeof(S) ? sizeof(T) : sizeof(S);

// Pieces begin where the target is aligned, so the last tile may have one more.
template <class T, class S>
HPCAI_TILE void contiguous(T* target, const S* source, long begin, long end, long size) {
    constexpr int V = 16 / kWider<T, S>;
    const long shift = phase<V>(target);
    const long stop = end == size ? size : end - shift;
    for (long at = begin - shift + threadIdx.x * V; at < stop; at += blockDim.x * V) {
        S loaded[V];
        T converted[V];
        load<V>(loaded, source, at, size, phase<V>(source) == shift);
        for (int j = 0; j < V; ++j) converted[j] = To<T>::from(loaded[j]);
        store<V>(target, converted, at, size, true);
    }
}

// Through shared memory, so that loads and stores are both coalesced.
template <class T, class S>
HPCAI_TILE void transposed(T* target, const S* source, const Axis* axes, long ndim, long tile,
                           T* shared) {
    const Axis x = axes[0];
    const Axis y = axes[1];
    const long x_tiles = (x.length + kSide - 1) / kSide;
    const long y_tiles = (y.length + kSide - 1) / kSide;
    const long x0 = tile % x_tiles * kSide;
    const long y0 = tile / x_tiles % y_tiles * kSide;
    const Offsets matrix = offsets_of(tile / x_tiles / y_tiles, axes + 2, ndim - 2);
    target += matrix.target + x0 * x.target_stride + y0 * y.target_stride;
    source += matrix.source + x0 * x.source_stride + y0 * y.source_stride;
    for (unsigned e = threadIdx.x; e < kSide * kSide; e += blockDim.x) {
        const int i = e / kSide;
        const int j = e % kSide;
        if (x0 + i < x.length && y0 + j < y.length)
            shared[i * (kSide + 1) + j] =
                To<T>::from(source[i * x.source_stride + j * y.source_stride]);
    }
    __syncthreads();
    for (unsigned e = threadIdx.x; e < kSide * kSide; e += blockDim.x) {
        const int i = e % kSide;
        const int j = e / kSide;
        if (x0 + i < x.length && y0 + j < y.length)
            target[i * x.target_stride + j * y.target_stride] = shared[i * (kSide + 1) + j];
    }
    __syncthreads();
}

template <class T, class S>
HPCAI_TILE void copy_tile(const Pair& pair, const Axis* axes, long tile, void* shared) {
    T* target = global(static_cast<T*>(pair.target));
    const S* source = global(static_cast<const S*>(pair.source));
    if (pair.method == kTransposed)
        return transposed(target, source, axes, pair.ndim, tile, static_cast<T*>(shared));
    constexpr int kElements = kTileBytes / kWider<T, S>;
    const long begin = tile * kElements;
    const long end = begin + kElements < pair.size ? begin + kElements : pair.size;
    if (pair.method == kContiguous) return contiguous(target, source, begin, end, pair.size);
    for (long index = begin + threadIdx.x; index < end; index += blockDim.x) {
        const Offsets at = offsets_of(index, axes, pair.ndim);
        target[at.target] = To<T>::from(source[at.source]);
    }
}

template <class T>
HPCAI_TILE void copy_tile_to(const Pair& pair, const Axis* axes, long tile, void* shared) {
    if (pair.source_type == 0) copy_tile<T, fp16>(pair, axes, tile, shared);
    if (pair.source_type == 1) copy_tile<T, bf16>(pair, axes, tile, shared);
    if (pair.source_type == 2) copy_tile<T, float>(pair, axes, tile, shared);
    if (pair.source_type == 3) copy_tile<T, double>(pair, axes, tile, shared);
}

}  // namespace hpcai::copy

using namespace hpcai;
using namespace hpcai::copy;

extern "C" __global__ void copy_arrays(const long* table, long count, long tiles) {
    __shared__ double shared[kSide * (kSide + 1)];  // rows are padded against bank conflicts
    const Pair* pairs = reinterpret_cast<const Pair*>(table);
    const Axis* all_axes = reinterpret_cast<const Axis*>(pairs + count);
    long low = 0;
    for (long tile = blockIdx.x; tile < tiles; tile += gridDim.x) {
        for (long high = count; high - low > 1;) {
            const long middle = (low + high) / 2;
            if (pairs[middle].first_tile <= tile)
                low = middle;
            else
                high = middle;
        }
        const Pair pair = pairs[low];
        const Axis* axes = all_axes + pair.first_axis;
        const long own_tile = tile - pair.first_tile;
        if (pair.target_type == 0) copy_tile_to<fp16>(pair, axes, own_tile, shared);
        if (pair.target_type == 1) copy_tile_to<bf16>(pair, axes, own_tile, shared);
        if (pair.target_type == 2) copy_tile_to<float>(pair, axes, own_tile, shared);
        if (pair.target_type == 3) copy_tile_to<double>(pair, axes, own_tile, shared);
    }
}
