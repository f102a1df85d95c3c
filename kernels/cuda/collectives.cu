// The steps of collectives. Blocks are of any number of threads in one dimension. TYPE and op are
// as in fold.cu, HALF is f16 or bf16. `ranks` holds an address for each of `size` ranks; all are
// multiples of 16. Offsets count bytes.
//
//   fold_pair_TYPE(TYPE* out, const TYPE* left, const TYPE* right, long n, int op, long divisor)
//       out = (left OP right) / divisor, for n elements. `out` may be an operand.
//   to_order_FLOAT(INT* x, long n, int is_max)
//   from_order_FLOAT(...)
//       f32 or f64 to integers of the same order and back, in place, as `of_floats` and
//       `floats_into` of hpcai/comm/transport/mpi/reductions.py
//   copy_spans(char* out, const char* x, const long* spans, long count, long lanes)
//   widen_spans_HALF(...)
//   narrow_spans_HALF(...)
//       the same, from HALF to f32 and back
//       A span is three numbers: its offset in out, its offset in x, and its bytes in x. It gets
//       `lanes` threads.
//   spread(char* const* ranks, int size, int source, long offset, long nbytes)
//       copies these bytes from the rank `source` to all others
//   swap_rows(char* const* ranks, int size, int rank, long offset, long row_bytes, long lanes)
//       a rank's share of an all-to-all in place: one half of each pair of rows that it has with
//       another rank
#include "hpcai/fold_ranks.hpp"
#include "pieces.hpp"

namespace hpcai {

// In 64 bits, since offsets are computed from these, and arrays may exceed 4 GiB. Kernels stride by
// thread_count(), so that a launch can take few blocks and leave the rest to the backward pass.
HPCAI_TILE long thread_number() { return long(blockIdx.x) * blockDim.x + threadIdx.x; }
HPCAI_TILE long thread_count() { return long(gridDim.x) * blockDim.x; }
HPCAI_TILE std::uintptr_t address_of(const char* x) { return reinterpret_cast<std::uintptr_t>(x); }

// V numbers of type T that move together. One access of 16 bytes is faster than several short ones.
template <class T, int V>
struct Word {
    static constexpr long kBytes = sizeof(T) * V;
    T part[V];
    HPCAI_TILE void read(const char* x) {
        load<V>(part, reinterpret_cast<const T*>(x), 0, V, true);
    }
    HPCAI_TILE void write(char* x) const { store<V>(reinterpret_cast<T*>(x), part, 0, V, true); }
};
using Byte = Word<std::uint8_t, 1>;

// work(word, offset) for this lane's share of nbytes from x on: aligned words of type W, and single
// bytes at both ends.
// A GPU faults on a word that is not aligned, and spans may begin at any byte. A *lane* is one of
// the threads that share a span; neighbors take neighboring words, so their accesses coalesce.
template <class W, class Work>
HPCAI_TILE void each_word_of(const char* x, long nbytes, long lane, long lanes, Work work) {
    const long gap = long(-address_of(x) % W::kBytes);
    const long head = gap < nbytes ? gap : nbytes;
    const long tail = nbytes - (nbytes - head) % W::kBytes;
    for (long at = lane; at < head; at += lanes) work(Byte{}, at);
    for (long at = head + lane * W::kBytes; at < tail; at += lanes * W::kBytes) work(W{}, at);
    for (long at = tail + lane; at < nbytes; at += lanes) work(Byte{}, at);
}

// The same with the widest words that are aligned in both arrays.
template <class Work>
HPCAI_TILE void each_word(const char* a, const char* b, long nbytes, long lane, long lanes,
                          Work work) {
    const std::uintptr_t shift = address_of(a) ^ address_of(b);
    if (shift % 16 == 0) {
        each_word_of<Word<std::uint32_t, 4>>(a, nbytes, lane, lanes, work);
    } else if (shift % 4 == 0) {
        each_word_of<Word<std::uint32_t, 1>>(a, nbytes, lane, lanes, work);
    } else {
        each_word_of<Byte>(a, nbytes, lane, lanes, work);
    }
}

// The work on a word. These are not lambdas, since NVRTC takes a generic lambda for a host
// function.
struct CopyWord {
    char* to;
    const char* from;
    template <class W>
    HPCAI_TILE void operator()(W word, long at) const {
        word.read(from + at);
        word.write(to + at);
    }
};

// One thread reads both words before it writes either, so an all-to-all in place needs no buffer.
struct SwapWord {
    char *a, *b;
    template <class W>
    HPCAI_TILE void operator()(W of_a, long at) const {
        W of_b;
        of_a.read(a + at);
        of_b.read(b + at);
        of_a.write(b + at);
        of_b.write(a + at);
    }
};

// The source is read once for all ranks.
struct SpreadWord {
    char* const* ranks;
    int size, source;
    long offset;
    template <class W>
    HPCAI_TILE void operator()(W word, long at) const {
        word.read(global(ranks[source]) + offset + at);
#pragma unroll 1
        for (int rank = 0; rank < size; ++rank)
            if (rank != source) word.write(global(ranks[rank]) + offset + at);
    }
};

// work(out, x, bytes of x, lane) for each lane of each span.
// One launch serves all spans, since a launch for each would take longer than a short copy.
template <class Work>
HPCAI_TILE void each_span(char* out, const char* x, const long* spans, long count, long lanes,
                          Work work) {
    for (long item = thread_number(); item < count * lanes; item += thread_count()) {
        const long* span = spans + 3 * (item / lanes);
        work(out + span[0], x + span[1], span[2], item % lanes);
    }
}

// It converts while it copies, so that 16-bit floats need no pass of their own to become f32.
template <class Out, class X>
HPCAI_TILE void cast_spans(char* out, const char* x, const long* spans, long count, long lanes) {
    each_span(
        out, x, spans, count, lanes, [lanes](char* to, const char* from, long nbytes, long lane) {
            for (long i = lane; i < nbytes / long(sizeof(X)); i += lanes)
                narrow(widen(reinterpret_cast<const X*>(from)[i]), reinterpret_cast<Out*>(to)[i]);
        });
}

// The sum of a ring's step, with the CPU's arithmetic and so its bits. A thread takes 16 bytes, its
// widest load. 16-bit floats are folded and divided in f32, and rounded once.
template <class Acc, class X>
HPCAI_TILE void fold_pair(X* out, const X* left, const X* right, long n, RuntimeOp op,
                          Acc divisor) {
    constexpr int V = 16 / sizeof(X);
    const auto work = [op, divisor](X* to, const X* a, const X* b) {
        Acc acc[V];
        for (int j = 0; j < V; ++j) acc[j] = widen(a[j]);
        fold(acc, b, V, op);
        if (divisor != Acc(1)) divide(acc, divisor, V);
        for (int j = 0; j < V; ++j) narrow(acc[j], to[j]);
    };
    each_piece<V>(n, work, writes(out), reads(left), reads(right));
}

// Flipping all bits but the sign reverses the order of negative floats. A NaN becomes the integer
// that wins, which no other float becomes.
template <class Int, Int kInfinity, Int kNan>
struct Order {
    static constexpr Int kMax = kInfinity | (kInfinity - 1);
    HPCAI_TILE static Int flip(Int x) { return x < 0 ? x ^ kMax : x; }
    HPCAI_TILE static Int to(Int bits, bool is_max) {
        return (bits & kMax) > kInfinity ? (is_max ? kMax : ~kMax) : flip(bits);
    }
    HPCAI_TILE static Int from(Int x, bool) { return x == kMax || x == ~kMax ? kNan : flip(x); }
};
using Order32 = Order<std::int32_t, 0x7F800000, 0x7FC00000>;
using Order64 = Order<std::int64_t, 0x7FF0000000000000, 0x7FF8000000000000>;

}  // namespace hpcai

using namespace hpcai;

// extern "C", so that Python finds each kernel by its plain name.
#define FOLD_PAIR(TYPE, ACC, X)                                                                \
    extern "C" __global__ void fold_pair_##TYPE(X* out, const X* left, const X* right, long n, \
                                                int op, long divisor) {                        \
        fold_pair<ACC>(out, left, right, n, RuntimeOp{op}, ACC(divisor));                      \
    }
FOLD_PAIR(f16, float, fp16)
FOLD_PAIR(bf16, float, bf16)
FOLD_PAIR(f32, float, float)
FOLD_PAIR(f64, double, double)
FOLD_PAIR(i32, std::int32_t, std::int32_t)
FOLD_PAIR(i64, std::int64_t, std::int64_t)

#define ORDER(WAY, TYPE, BITS)                                                                 \
    extern "C" __global__ void WAY##_order_##TYPE(std::int##BITS##_t* x, long n, int is_max) { \
        constexpr int V = 128 / BITS;                                                          \
        const auto work = [is_max](std::int##BITS##_t* local) {                                \
            for (int j = 0; j < V; ++j) local[j] = Order##BITS::WAY(local[j], is_max);         \
        };                                                                                     \
        each_piece<V>(n, work, updates(x));                                                    \
    }
ORDER(to, f32, 32)
ORDER(from, f32, 32)
ORDER(to, f64, 64)
ORDER(from, f64, 64)

// Packs the chunks of many ranks into a table, or back, in one launch.
extern "C" __global__ void copy_spans(char* out, const char* x, const long* spans, long count,
                                      long lanes) {
    each_span(out, x, spans, count, lanes,
              [lanes](char* to, const char* from, long nbytes, long lane) {
                  each_word(to, from, nbytes, lane, lanes, CopyWord{to, from});
              });
}

#define CAST_SPANS(TYPE, X)                                                                     \
    extern "C" __global__ void widen_spans_##TYPE(char* out, const char* x, const long* spans,  \
                                                  long count, long lanes) {                     \
        cast_spans<float, X>(out, x, spans, count, lanes);                                      \
    }                                                                                           \
    extern "C" __global__ void narrow_spans_##TYPE(char* out, const char* x, const long* spans, \
                                                   long count, long lanes) {                    \
        cast_spans<X, float>(out, x, spans, count, lanes);                                      \
    }
CAST_SPANS(f16, fp16)
CAST_SPANS(bf16, bf16)

extern "C" __global__ void spread(char* const* ranks, int size, int source, long offset,
                                  long nbytes) {
    // All ranks' addresses are multiples of 16, so a word that is aligned in one is aligned in all.
    const SpreadWord work{ranks, size, source, offset};
    each_word_of<Word<std::uint32_t, 4>>(ranks[source] + offset, nbytes, thread_number(),
                                         thread_count(), work);
}

extern "C" __global__ void swap_rows(char* const* ranks, int size, int rank, long offset,
                                     long row_bytes, long lanes) {
    // Both ranks of a pair work, on different bytes, so they need not wait for each other. The half
    // is a multiple of 16, which keeps the second half as aligned as the first.
    const long half = row_bytes / 32 * 16;
    for (long item = thread_number(); item < (size - 1) * lanes; item += thread_count()) {
        // Each rank begins with another peer, so that not all use one GPU's link at once.
        const int peer = (rank + 1 + int(item / lanes)) % size;
        const long start = offset + (rank < peer ? 0 : half);
        char* local = global(ranks[rank]) + start + peer * row_bytes;
        char* other = global(ranks[peer]) + start + rank * row_bytes;
        each_word(local, other, rank < peer ? half : row_bytes - half, item % lanes, lanes,
                  SwapWord{local, other});
    }
}
