// Collectives on private arrays through each rank's ring buffer, in segments that fit the cache:
// copy in, barrier, fold or copy out. No rank touches another rank's array.
#pragma once
#include <vector>

#include "../fold/copy.hpp"
#include "barrier.hpp"

namespace hpcai::cpu {

// bytes up to which an all-reduce of private arrays always takes the rings
constexpr std::size_t kShort = 8192;
static_assert(kShort <= kSegment, "a short all-reduce is one segment");

inline bool is_short(const Work& work) {
    return work.kind == ALLREDUCE && work.bytes() <= kShort && !work.is_list();
}

class Ring {
public:
    Ring(int rank, int size, Slot* slots, const Domains& domains, Barrier& barrier)
        : rank_(rank),
          size_(size),
          rings_(slots->ring),
          domains_(domains),
          barrier_(barrier),
          arrays_(size) {}

    // Move the rings to shared memory of `width` Slots for each rank, and make segments as many
    // times longer, so that several threads can share one. On all ranks, between two calls.
    void widen(void* memory, std::size_t width);

    // Copy the data that other ranks need into this rank's next segment, from byte `at` on (of each
    // part, if the work scatters).
    void put(const Work& work, std::size_t at);
    // has_first: each rank has put its first segment before the opening barrier. False if a barrier
    // failed.
    bool run(const Work& work, bool has_first);

    // The same for a fetch, whose offers pass through the rings in rounds. The first is put before
    // the opening barrier.
    void put(const Fetch& fetch, std::size_t round);
    bool run(const Fetch& fetch);

    // In an all-gather each of two ranks copies its own segments and the other's in turn, which
    // pays if it copies by vectors. Equal on all ranks.
    bool both_ways = copy_method() == CopyMethod::VECTORS;

    // The bytes of an all-reduce's segment for each thread, at most: a power of two from kShort on.
    // Equal on all ranks.
    std::size_t longest_segment = kSegment;

    // The chain uses the rings of more than two ranks too.
    unsigned char* of(int rank) const { return rings_ + rank * stride_; }
    std::size_t width() const { return width_; }
    std::size_t next(std::size_t bytes) const;
    void advance(std::size_t bytes);

private:
    bool gather_both_ways(const Work& work, bool has_first);
    void copy_out(const Work& work, std::size_t at);
    void reduce(const Work& work, std::size_t at);
    void fold_segments(const Work& work, void* out, std::size_t bytes) const;

    std::size_t step(const Fetch& fetch) const;
    Range window(const Fetch& fetch, int rank, std::size_t round) const;
    std::size_t step_of_thread(const Work& work) const;
    std::size_t total_bytes(const Work& work) const;
    std::size_t step(const Work& work) const { return width_ * step_of_thread(work); }
    std::size_t segment_bytes(const Work& work, std::size_t at) const;
    unsigned char* segment(int rank, std::size_t bytes) const;

    const int rank_, size_;
    // One of two ranks takes over the cache lines that it reads, since it writes them in the next
    // lap. A string copy needs no such help, and prefetches only slow the read.
    const bool claims_ = size_ == 2 && copy_method() != CopyMethod::STRING;
    unsigned char* rings_;
    std::size_t stride_ = sizeof(Slot);
    std::size_t width_ = 1;
    const Domains& domains_;
    Barrier& barrier_;
    std::size_t ring_begin_ = 0;  // of the segment that was used last
    std::size_t ring_end_ = 0;
    bool swapped_ = false;             // two ranks write into each other's rings, in this lap
    std::vector<const void*> arrays_;  // one of each rank, in the order of a fold
};

}  // namespace hpcai::cpu
