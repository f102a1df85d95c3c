// Elementwise work on a GPU: a thread loads V neighboring elements of each array into registers,
// works on them with the routines of hpcai/, and stores the outputs. Loads and stores move 16 bytes
// if all arrays have the same alignment modulo V elements; otherwise, and at both ends, they move
// one element.
#pragma once
#include "hpcai/half.hpp"

namespace hpcai {

template <class T, int V>
struct alignas(sizeof(T) * V < 16 ? sizeof(T) * V : 16) Vector {
    T element[V];
};

template <int V, class T>
HPCAI_TILE unsigned phase(const T* x) {
    return unsigned(reinterpret_cast<std::uintptr_t>(x) / sizeof(T)) % V;
}

// 0 <= at < n
HPCAI_TILE bool in_range(long at, long n) { return (unsigned long)at < (unsigned long)n; }

// Marks a pointer that was read from memory as not pointing to shared memory; else the compiler
// stores elements one by one.
template <class T>
HPCAI_TILE T* global(T* x) {
#if defined(__CUDACC__)
    __builtin_assume(__isGlobal(x));
#endif
    return x;
}

// own = x[at..at + V), with zeros outside x[0..n).
template <int V, class T>
HPCAI_TILE void load(T* local, const T* x, long at, long n, bool aligned) {
    if (aligned && at >= 0 && at + V <= n) {
        const Vector<T, V> all = *reinterpret_cast<const Vector<T, V>*>(x + at);
        for (int j = 0; j < V; ++j) local[j] = all.element[j];
    } else {
        for (int j = 0; j < V; ++j) local[j] = in_range(at + j, n) ? x[at + j] : T{};
    }
}

template <int V, class T>
HPCAI_TILE void store(T* x, const T* local, long at, long n, bool aligned) {
    if (aligned && at >= 0 && at + V <= n) {
        Vector<T, V> all;
        for (int j = 0; j < V; ++j) all.element[j] = local[j];
#if defined(__CUDACC__)
        // the compiler does not always see that one store suffices
        if constexpr (sizeof all == 16) {
            uint4 bits;
            memcpy(&bits, &all, 16);
            __stwb(reinterpret_cast<uint4*>(x + at), bits);
            return;
        }
#endif
        *reinterpret_cast<Vector<T, V>*>(x + at) = all;
    } else {
        for (int j = 0; j < V; ++j)
            if (in_range(at + j, n)) x[at + j] = local[j];
    }
}

// Layers store arrays as float, bf16 or fp16, and compute in f32. KERNELS(NAME, T) defines kernels
// whose names end in _NAME.
#define HPCAI_EACH_STORAGE(KERNELS) \
    KERNELS(f32, float) KERNELS(bf16, hpcai::bf16) KERNELS(f16, hpcai::fp16)

// A GPU converts in one instruction. The results are those of half.hpp, except for the bits of a
// NaN.
HPCAI_TILE float to_f32(float x) { return x; }
HPCAI_TILE float to_f32(bf16 x) { return widen(x); }
HPCAI_TILE float to_f32(fp16 x) {
#if defined(__CUDA_ARCH__)
    float wide;
    asm("cvt.f32.f16 %0, %1;" : "=f"(wide) : "h"(x.bits));
    return wide;
#else
    return widen(x);
#endif
}

template <class T>
HPCAI_TILE T from_f32(float x) {
    T rounded;
    narrow(x, rounded);
    return rounded;
}
template <>
HPCAI_TILE float from_f32<float>(float x) {
    return x;
}
#if defined(__CUDA_ARCH__)
template <>
HPCAI_TILE fp16 from_f32<fp16>(float x) {
    fp16 rounded;
    asm("cvt.rn.f16.f32 %0, %1;" : "=h"(rounded.bits) : "f"(x));
    return rounded;
}
#if __CUDA_ARCH__ >= 800
template <>
HPCAI_TILE bf16 from_f32<bf16>(float x) {
    bf16 rounded;
    asm("cvt.rn.bf16.f32 %0, %1;" : "=h"(rounded.bits) : "f"(x));
    return rounded;
}
#endif
#endif

// load and store for registers of f32 and memory of any storage type.
template <int V, class T>
HPCAI_TILE void load_f32(float* local, const T* x, long at, long n, bool aligned) {
    T stored[V];
    load<V>(stored, x, at, n, aligned);
    for (int j = 0; j < V; ++j) local[j] = to_f32(stored[j]);
}

template <int V, class T>
HPCAI_TILE void store_f32(T* x, const float* local, long at, long n, bool aligned) {
    T stored[V];
    for (int j = 0; j < V; ++j) stored[j] = from_f32<T>(local[j]);
    store<V>(x, stored, at, n, aligned);
}

// How a kernel accesses an array.
template <class T, bool reads, bool writes>
struct Role {
    using Element = T;
    static constexpr bool kReads = reads;
    static constexpr bool kWrites = writes;
    T* x;
};
template <class T>
HPCAI_TILE Role<T, true, false> reads(const T* x) {
    return {const_cast<T*>(x)};
}
template <class T>
HPCAI_TILE Role<T, false, true> writes(T* x) {
    return {x};
}
template <class T>
HPCAI_TILE Role<T, true, true> updates(T* x) {
    return {x};
}

// V elements in registers: loaded by the constructor, stored by the destructor.
template <int V, class Array>
struct Held {
    typename Array::Element element[V];
    Array array;
    long at, n;
    bool aligned;
    HPCAI_TILE Held(Array array, long at, long n, bool aligned)
        : array(array), at(at), n(n), aligned(aligned) {
        if constexpr (Array::kReads) load<V>(element, array.x, at, n, aligned);
    }
    HPCAI_TILE ~Held() {
        if constexpr (Array::kWrites) store<V>(array.x, element, at, n, aligned);
    }
    HPCAI_TILE typename Array::Element* local() { return element; }
};

// work(V elements of each array) for all of n elements, in steps of the whole grid.
template <int V, class Work, class... Arrays>
HPCAI_TILE void each_piece(long n, Work work, Arrays... arrays) {
    const unsigned phases[] = {phase<V>(arrays.x)...};
    const bool aligned = ((phase<V>(arrays.x) == phases[0]) && ...);
    const long step = long(gridDim.x) * blockDim.x * V;
    for (long at = (long(blockIdx.x) * blockDim.x + threadIdx.x) * V - (aligned ? phases[0] : 0);
         at < n; at += step)
        work(Held<V, Arrays>(arrays, at, n, aligned).local()...);
}

}  // namespace hpcai
