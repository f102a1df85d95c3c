// The layout of shared memory: every rank owns one Slot, which begins as zeros.
#pragma once
#include <sys/uio.h>

#include <atomic>

#include "work.hpp"

namespace hpcai::cpu {

// bytes of a message that fit into the cache line of its announcement
constexpr std::size_t kInline = 32;
// bytes of a message that travels with a report; its partial sums may be twice as long
constexpr std::size_t kReported = 512;
constexpr std::size_t kSegment = 128 << 10;  // bytes of a segment for each thread, at most
constexpr std::size_t kSegmentAlignment = 128;
constexpr std::size_t kRingOffset = 128;  // the ring's page offset: see copy.cpp
constexpr std::size_t kRing = 3 * kSegment + 4096 - kRingOffset;

constexpr int kMaxCopiers = 32;  // threads of a rank that copy by cross-memory attach

using Word = std::atomic<std::uint32_t>;

// A rank's call, as the other ranks see it. Processors fetch cache lines in pairs, so the second
// line stays unused.
struct alignas(2 * kLine) Announcement {
    Word arrivals;         // the slot's count, written when the rest is complete
    std::uint64_t digest;  // of the call's key
    std::int64_t place;    // of the array in the symmetric heap, or -1
    std::uint64_t source;  // of the work, in its rank's own memory
    union {                // no rank writes the target of a call that has a message
        std::uint64_t target;
        unsigned char message[kInline];
    };
};

// The summary of several ranks' announcements.
struct Agreement {
    bool same_call, all_symmetric, none_symmetric;
};

// What a rank tells its parent in a tree of ranks. The root's report is the *verdict*.
struct alignas(2 * kLine) Report {
    Word arrivals;        // the slot's count, written when the rest is complete
    Agreement agreement;  // of this rank and all below it
    std::uint64_t digest;
    std::int64_t place;
    // a short array; of a leader, the sum of its group and the groups before
    alignas(32) unsigned char message[2 * kReported];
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
    Word anyone_left, revoked, anyone_ended;
    // the last call in which Linux denied a rank access to another rank's array
    std::atomic<std::uint64_t> denied_call;
    std::int64_t pid;
    std::uint64_t probe_address, probe;  // a word in the rank's own memory, and its value
    // in slot 0: when a sleeper last looked for processes that have ended
    alignas(2 * kLine) std::atomic<double> exits_checked_at;
    // the argument of each thread's cross-memory copy, where other ranks can cancel it
    alignas(2 * kLine) iovec remote[kMaxCopiers];
    Delivery delivery;
    Announcement announcements[2];
    Report report;
    Report verdict;  // a leader's copy for its group
    // Python's `await_ranks` (shared_memory/node.py) has its first word.
    alignas(4096) unsigned char unused[kRingOffset];
    unsigned char ring[kRing];
};

static_assert(Word::is_always_lock_free && sizeof(Word) == 4,
              "processes share these words, and sleep on them as futexes");
static_assert(offsetof(Announcement, message) + kInline == kLine,
              "an announcement and its message are one cache line");
static_assert(offsetof(Report, message) + kInline <= kLine,
              "a report and an inline message are one cache line");
static_assert(offsetof(Slot, unused) == 4096, "the flags of a slot take one page");
static_assert(offsetof(Slot, left) % (2 * kLine) == 0,
              "every barrier reads this pair of lines, so no barrier may write it");
static_assert(kRing >= 3 * kSegment + kSegmentAlignment,
              "a segment at the ring's start must not reach the segment before it");
static_assert(kSegment / kMaxRanks >= kLine, "a segment holds a cache line for each rank");

}  // namespace hpcai::cpu
