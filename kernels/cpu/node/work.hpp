// A collective among the ranks of a node: what it does, how its array is divided, and how it may
// end.
#pragma once
#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <utility>

#include "../fold/fold.hpp"

namespace hpcai::cpu {

#define HPCAI_KINDS(EACH) \
    EACH(AGREE)           \
    EACH(ALLREDUCE)       \
    EACH(REDUCE_SCATTER)  \
    EACH(ALLGATHER)       \
    EACH(BROADCAST)       \
    EACH(ALLTOALL)
enum Kind : int { HPCAI_KINDS(HPCAI_MEMBER) kKinds };

#define HPCAI_STATUSES(EACH)                                                          \
    EACH(DONE)                                                                        \
    EACH(MISMATCH)    /* the ranks made different calls */                            \
    EACH(STALLED)     /* the time limit passed, a process ended, or a rank revoked */ \
    EACH(NOT_HERE)    /* the fast path leaves the call to Python's checks */          \
    EACH(UNREACHED)   /* Linux denied a rank access to another rank's array */        \
    EACH(ABANDONED)   /* a rank has left this call or an earlier one half-way */      \
    EACH(INTERRUPTED) /* a signal handler raised an exception */                      \
    EACH(NESTED)      /* a signal handler made this call within another */            \
    EACH(LINK_FAILED) /* a message to or from another node failed */                  \
    EACH(COUNTED)     /* the counts of an uneven call have traveled, not its data */  \
    EACH(FOR_MPI)     /* the calls agree, and MPI_Allreduce is to do the work */
enum Status : int { HPCAI_STATUSES(HPCAI_MEMBER) };

// A call in numbers, as `key` in hpcai/comm/checking/checks.py makes them.
#define HPCAI_KEY(EACH) \
    EACH(VALID)         \
    EACH(KIND)          \
    EACH(COUNT)         \
    EACH(DTYPE)         \
    EACH(OPERATION)     \
    EACH(CHOICE)        \
    EACH(SHAPE)         \
    EACH(ALGORITHM)
enum KeyField : int { HPCAI_KEY(HPCAI_MEMBER) kKey };

// A digest of a call's key. Keys that differ in one field never collide, others with a chance of
// 2**-64.
inline std::uint64_t digest_of(const std::int64_t* key) {
    std::uint64_t digest = 0;
    for (int i = 0; i < kKey; ++i) {
        digest = (digest ^ std::uint64_t(key[i])) * 0x9E3779B97F4A7C15u;
        digest ^= digest >> 32;
    }
    return digest;
}

constexpr int kMaxRanks = 2048;
constexpr std::size_t kLine = 64;  // bytes of a cache line

using Range = std::pair<std::size_t, std::size_t>;

// Chunk `part` of n elements cut into `parts`: the same cut as
// hpcai.comm.algorithms.schedule.split.
inline Range chunk(std::size_t n, int parts, int part) {
    static_assert(kMaxRanks <= 1 << 11, "the product fits 64 bits for arrays below 2**53 elements");
    const auto cut = [&](int i) {
        return std::size_t(std::uint64_t(n) * unsigned(i) / unsigned(parts));
    };
    return {cut(part), cut(part + 1)};
}

// Bytes of one owner that are adjacent in the array. `at` counts the bytes of the work, and `offset`
// those of the array; they differ only if the work has windows.
struct Run {
    int owner;
    std::size_t at, offset, bytes;
};

constexpr int kNoLag = -1;

// A collective on an array of n elements of `itemsize` bytes. It reads its input from a *source*, and
// writes its result to a *target*; in place they are equal. Each rank chooses that for itself.
// Reductions need a `type` that fold_ranks knows.
struct Work {
    Kind kind;
    Type type;
    Op op;
    long divisor;
    int root, rank, ranks;
    std::size_t n, itemsize;
    // so many ranks have chunks; fewer than all only in a reduce-scatter or an all-gather
    int owners;
    // the ranks that have chunks, ascending; null if they are the first ranks
    const std::int64_t* owner_ranks = nullptr;
    // the caller can pass the work on to MPI
    bool allows_mpi = false;
    // as in `OnNode` of hpcai/comm/algorithms/schedule.py
    int lag = kNoLag;
    // If set, the n elements lie in one *window* of the array for each owner. The table has, in
    // bytes, the offsets of the windows and the array's end; then the sums of their lengths, from 0.
    // The windows of an all-reduce are a *list* of arrays: `owners` counts them, and their offsets
    // are their addresses. Other ranks do not know those, so a list always takes the rings.
    const std::int64_t* windows = nullptr;
    // The addresses of the whole array. A buffer that has only this rank's chunk counts as if the
    // other chunks lay around it, so that an offset means the same in both, and on all ranks.
    std::uintptr_t source = 0, target = 0;

    // Call it last. input: null in place. Otherwise the input of an all-gather, and the result of a
    // reduce-scatter, have only this rank's chunk.
    void set_buffers(void* result, const void* input = nullptr) {
        source = target = reinterpret_cast<std::uintptr_t>(result);
        if (!input) return;
        source = reinterpret_cast<std::uintptr_t>(input);
        if (kind == ALLGATHER) source -= part(rank).first;
        if (kind == REDUCE_SCATTER) target -= part(rank).first;
    }
    bool is_in_place() const { return source == target; }
    const unsigned char* input(std::size_t offset = 0) const {
        return reinterpret_cast<const unsigned char*>(source + offset);
    }
    unsigned char* result(std::size_t offset = 0) const {
        return reinterpret_cast<unsigned char*>(target + offset);
    }
    // The buffer that has room for all chunks.
    unsigned char* array() const {
        return reinterpret_cast<unsigned char*>(kind == REDUCE_SCATTER ? source : target);
    }
    // Copy these bytes from the source to the target, unless the work is in place.
    void keep(Range bytes) const;

    std::size_t bytes() const { return n * itemsize; }
    std::size_t array_bytes() const { return windows ? std::size_t(windows[owners]) : bytes(); }
    const std::int64_t* window_bounds() const { return windows + owners + 1; }
    bool is_list() const { return windows && kind == ALLREDUCE; }
    bool reduces() const { return kind == ALLREDUCE || kind == REDUCE_SCATTER; }
    // partial sums are f32, and twice as long as the array's elements
    bool widens() const { return reduces() && (type == F16 || type == BF16); }
    // each rank gets different data
    bool scatters() const { return kind == ALLTOALL || kind == REDUCE_SCATTER; }

    // The rank that is `step` after this rank. Each rank begins with a different peer.
    int peer(int step) const { return (rank + step) % ranks; }

    // The number of a rank's chunk; at least `owners` if it has none.
    int index_of(int owner) const {
        if (!owner_ranks) return owner;
        return int(std::find(owner_ranks, owner_ranks + owners, owner) - owner_ranks);
    }

    // The elements of a rank's chunk, if the work has no windows.
    Range elements(int owner) const {
        const int index = index_of(owner);
        return index < owners ? chunk(n, owners, index) : Range{n, n};
    }

    // The bytes of the work that belong to a rank: its row in an all-to-all, else its chunk.
    Range share(int owner) const {
        const int index = index_of(owner);
        if (index >= owners) return {bytes(), bytes()};
        if (windows) return {window_bounds()[index], window_bounds()[index + 1]};
        const auto [from, to] = chunk(n, owners, index);
        return {from * itemsize, to * itemsize};
    }

    // Where they lie in the array.
    Range part(int owner) const {
        if (windows) return window_of(owner);
        const auto [from, to] = elements(owner);
        return {from * itemsize, to * itemsize};
    }
    Range window_of(int owner) const;

    std::size_t longest_window() const;
    std::size_t longest_part() const {
        if (windows) return longest_window();
        return (n + unsigned(owners) - 1) / unsigned(owners) * itemsize;
    }

    // The run that begins at this byte of the work, and ends at `end` at the latest.
    Run run_at(std::size_t at, std::size_t end) const;

    // The bytes of the work that other ranks own, from the next rank's on. Beyond its end, the
    // work begins again.
    Range foreign() const { return {share(rank).second, bytes() + share(rank).first}; }

    // Call use(run) for these bytes of the work.
    template <class Use>
    void for_each_run(Range range, const Use& use) const {
        for (auto [at, end] = range; at < end;) {
            const std::size_t lap = at < bytes() ? 0 : bytes();
            const Run run = run_at(at - lap, end - lap);
            use(run);
            at += run.bytes;
        }
    }

    // The bytes that a rank sends, if it sends the same to all others.
    Range sent_by(int sender) const {
        if (kind == ALLGATHER) return part(sender);
        return {0, kind == BROADCAST && sender != root ? 0 : bytes()};
    }

    // Two ranks swap a row of an all-to-all, each one half of it: the bytes of the row that this
    // rank swaps with `other`.
    Range half_row(int other) const {
        const std::size_t row_bytes = bytes() / unsigned(ranks);
        const std::size_t half = row_bytes / 2;
        return rank < other ? Range{0, half} : Range{half, row_bytes};
    }

    // Fold these elements of one array of each rank, from left to right.
    void fold(void* const* outs, int n_outs, const void* const* arrays, Range range) const {
        fold_ranks(type, op, outs, n_outs, arrays, ranks, divisor, range.first, range.second);
    }

    // One domain's link in a chain of folds, which gives the bits of `fold`. Unless it is the first
    // link, operands[0] is the result of the link before. Only the last one divides and rounds.
    void fold_link(void* result, const void* const* operands, int count, std::size_t length,
                   bool is_first, bool is_last) const;
};

// The buffers of a schedule, as in hpcai/comm/algorithms/schedule.py: the array, the scratch, and
// the input that is only read.
constexpr int kBuffers = 3;

// Bytes that a rank copies from the offer of a rank, itself included, to one of its buffers. As
// PIECE_FIELDS there.
#define HPCAI_PIECE(EACH) \
    EACH(rank)            \
    EACH(offset)          \
    EACH(buffer)          \
    EACH(start)           \
    EACH(nbytes)
#define HPCAI_INTEGER(NAME) std::int64_t NAME;
struct Piece {
    HPCAI_PIECE(HPCAI_INTEGER)
};

// A collective in which every rank offers bytes, and copies the pieces that it wants.
struct Fetch {
    const unsigned char* offer;
    std::size_t offer_bytes;
    std::size_t longest;  // no rank's offer has more bytes; equal on all ranks
    bool is_short;        // the pieces are too short for a system call each; equal on all ranks
    // Only one rank has pieces: each rank's whole offer. The others may then *deliver* their
    // offers, all at the same time. Equal on all ranks.
    bool has_one_reader;
    const Piece* pieces;
    std::size_t count;
    unsigned char* const* buffers;

    bool is_the_reader() const { return has_one_reader && count > 0; }
    const Piece* begin() const { return pieces; }
    const Piece* end() const { return pieces + count; }
    unsigned char* target(const Piece& piece) const { return buffers[piece.buffer] + piece.start; }
};

}  // namespace hpcai::cpu
