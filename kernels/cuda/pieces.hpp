// Elementwise work on a GPU: a thread loads V neighbouring elements of each array into registers, works on them with the routines
// of hpcai/, and stores the outputs. Loads and stores move 16 bytes if all arrays have the same alignment modulo V elements;
// otherwise, and at both ends, they move one element.
#pragma once
#include "hpcai/target.hpp"

namespace hpcai {

template <class T, int V>
struct alignas(sizeof(T) * V < 16 ? sizeof(T) * V : 16) Vector { T element[V]; };

template <int V, class T>
HPCAI_TILE unsigned phase(const T* x) { return unsigned(reinterpret_cast<std::uintptr_t>(x) / sizeof(T)) % V; }

HPCAI_TILE bool within(long at, long n) { return (unsigned long)at < (unsigned long)n; }  // 0 <= at < n

// own = x[at..at + V), with zeros outside x[0..n).
template <int V, class T>
HPCAI_TILE void load(T* own, const T* x, long at, long n, bool aligned) {
    if (aligned && at >= 0 && at + V <= n) {
        const Vector<T, V> all = *reinterpret_cast<const Vector<T, V>*>(x + at);
        for (int j = 0; j < V; ++j) own[j] = all.element[j];
    } else {
        for (int j = 0; j < V; ++j) own[j] = within(at + j, n) ? x[at + j] : T{};
    }
}

template <int V, class T>
HPCAI_TILE void store(T* x, const T* own, long at, long n, bool aligned) {
    if (aligned && at >= 0 && at + V <= n) {
        Vector<T, V> all;
        for (int j = 0; j < V; ++j) all.element[j] = own[j];
#if defined(__CUDACC__)
        if constexpr (sizeof all == 16) {  // the compiler does not always see that one store suffices
            uint4 bits;
            memcpy(&bits, &all, 16);
            __stwb(reinterpret_cast<uint4*>(x + at), bits);
            return;
        }
#endif
        *reinterpret_cast<Vector<T, V>*>(x + at) = all;
    } else {
        for (int j = 0; j < V; ++j)
            if (within(at + j, n)) x[at + j] = own[j];
    }
}

// How a kernel accesses an array.
template <class T, bool reads, bool writes>
struct Role {
    using Element = T;
    static constexpr bool kReads = reads, kWrites = writes;
    T* x;
};
template <class T>
HPCAI_TILE Role<T, true, false> reads(const T* x) { return {const_cast<T*>(x)}; }
template <class T>
HPCAI_TILE Role<T, false, true> writes(T* x) { return {x}; }
template <class T>
HPCAI_TILE Role<T, true, true> updates(T* x) { return {x}; }

// V elements in registers: loaded by the constructor, stored by the destructor.
template <int V, class Array>
struct Held {
    typename Array::Element element[V];
    Array array;
    long at, n;
    bool aligned;
    HPCAI_TILE Held(Array array, long at, long n, bool aligned) : array(array), at(at), n(n), aligned(aligned) {
        if constexpr (Array::kReads) load<V>(element, array.x, at, n, aligned);
    }
    HPCAI_TILE ~Held() {
        if constexpr (Array::kWrites) store<V>(array.x, element, at, n, aligned);
    }
    HPCAI_TILE typename Array::Element* own() { return element; }
};

// work(V elements of each array) for all of n elements, in steps of the whole grid.
template <int V, class Work, class... Arrays>
HPCAI_TILE void each_piece(long n, Work work, Arrays... arrays) {
    const unsigned phases[] = {phase<V>(arrays.x)...};
    const bool aligned = ((phase<V>(arrays.x) == phases[0]) && ...);
    const long step = long(gridDim.x) * blockDim.x * V;
    for (long at = (long(blockIdx.x) * blockDim.x + threadIdx.x) * V - (aligned ? phases[0] : 0); at < n; at += step)
        work(Held<V, Arrays>(arrays, at, n, aligned).own()...);
}

}  // namespace hpcai
