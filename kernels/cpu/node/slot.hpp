// The layout of shared memory: every rank owns one Slot, which begins as zeros.
#pragma once
#include <sys/uio.h>

#include <atomic>

#include "work.hpp"

namespace hpcai::cpu {

// bytes of a message that fit into the cache line of its announcement
constexpr std::size_t kInline = 32;
constexpr std::size_t kSegment = 128 << 10;  // bytes of a segment, at most
constexpr std::size_t kSegmentAlignment = 128;
constexpr std::size_t kRingOffset = 128;  // the ring's page offset: see copy.cpp
constexpr std::size_t kRing = 3 * kSegment + 4096 - kRingOffset;

using Word = std::atomic<std::uint32_t>;

// A rank's call, as the other ranks see it. Processors fetch cache lines in pairs, so the second
// line stays unused.
struct alignas(2 * kLine) Announcement {
    Word arrivals;  // the slot's count, written when the rest is complete
    // Linux has denied this rank access to another rank's array; read after the closing barrier
    std::uint32_t denied;
    std::uint64_t digest;   // of the call's key
    std::int64_t place;     // of the array in the symmetric heap, or -1
    std::uint64_t address;  // of the array in its rank's own memory
    unsigned char message[kInline];
};

// The summary of all ranks' announcements.
struct Agreement {
    bool same_call, all_symmetric, none_symmetric;
};

// If leaders gather, only they read all slots; the other ranks read this line of their leader.
struct alignas(2 * kLine) Release {
    Word arrivals;
    Agreement agreement;
    alignas(8) unsigned char result[kInline];
};

// Where a rank delivers its offer. The reader writes it before the opening barrier; ranks that
// disagree on the reader may write at the same time.
struct Delivery {
    Word opening;  // the number of that barrier
    std::atomic<int> reader;
    std::atomic<std::uint64_t> address;  // in the reader's own memory
};

struct Slot {
    alignas(kLine) Word arrivals;  // barriers that this rank has reached
    alignas(kLine) Word sleepers;  // ranks that sleep until this rank arrives
    // the Status with which this rank has left a call; it touches no other rank's memory any more
    alignas(kLine) Word left;
    // of all ranks, in slot 0; the first is 1 + the rank that left first
    Word anyone_left, revoked;
    std::int64_t pid;
    std::uint64_t probe_address, probe;  // a word in the rank's own memory, and its value
    // the argument of this rank's cross-memory copy, where other ranks can cancel it
    alignas(2 * kLine) iovec remote;
    Delivery delivery;
    Announcement announcements[2];
    Release release;  // of a leader
    alignas(4096) unsigned char unused[kRingOffset];
    unsigned char ring[kRing];
};

static_assert(Word::is_always_lock_free && sizeof(Word) == 4,
              "processes share these words, and sleep on them as futexes");
static_assert(offsetof(Announcement, message) + kInline == kLine,
              "an announcement and its message are one cache line");
static_assert(offsetof(Release, result) + kInline <= kLine,
              "a release and its result are one cache line");
static_assert(offsetof(Slot, left) % (2 * kLine) == 0,
              "every barrier reads this pair of lines, so no barrier may write it");
static_assert(kRing >= 3 * kSegment + kSegmentAlignment,
              "a segment at the ring's start must not reach the segment before it");
static_assert(kSegment / kMaxRanks >= kLine, "a segment holds a cache line for each rank");

}  // namespace hpcai::cpu
