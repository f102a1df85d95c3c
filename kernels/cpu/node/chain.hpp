// Collectives that follow the NUMA domains, so that each byte crosses between two domains once in
// each direction. The array passes through the rings in segments, and a barrier ends each *tick*:
//
//   put    each rank copies a segment to its ring; a symmetric array is read where it lies
//   fold   each rank continues a part of the previous domain's sum with its own domain's values
//   relay  each rank copies a part of the finished segment into its domain
//   get    each rank copies the segment from there to its array
//
// A tick does each step on a different segment, so all domains work at once. What a tick writes,
// the next one reads. No rank writes another rank's array.
//
// A short sum is a single segment, which would wait for a barrier in each domain. So all domains
// fold it in one tick, *in turns*: a rank waits only for the one whose part it continues.
//
// Calls with a lag leave segments in the chain, so that it need not fill anew for the next call.
// Sums and all-gathers each have a *queue*. A ring holds three ticks: the last one of either queue,
// and the one that is being written.
#pragma once
#include <deque>

#include "domains.hpp"
#include "ring.hpp"

namespace hpcai::cpu {

class Chain {
public:
    Chain(int rank, const Domains& domains, Ring& ring, Barrier& barrier)
        : rank_(rank), domains_(domains), ring_(ring), barrier_(barrier) {}

    // The first tick on a private array. It writes only this rank's ring.
    void start(const Work& work);
    // stride: from one rank's symmetric array to the next; 0 if arrays are private.
    // has_started: no rank needs the first tick any more. False if a barrier failed.
    bool run(const Work& work, std::ptrdiff_t stride, bool has_started);
    // Add work with a lag, after its opening barrier, and finish as much as that lag demands.
    bool enqueue(const Work& work, std::ptrdiff_t stride);
    // Until then the rings serve no other call.
    bool is_drained() const { return sums_.calls.empty() && gathers_.calls.empty(); }

private:
    // Some bytes of a work. An empty one needs no work.
    struct Segment {
        const Work* work = nullptr;
        std::ptrdiff_t stride = 0;
        Range bytes;

        bool is_empty() const { return bytes.first == bytes.second; }
    };

    struct Queue {
        std::deque<Work> calls;       // the unfinished ones
        std::deque<Segment> waiting;  // to enter the chain
        std::deque<Segment> entered;  // in the last ticks, the newest first
        int last_third = -1;          // of the rings, which its last tick wrote
    };

    void prepare(const Work& work);
    std::size_t ticks_to_finish(const Work& work) const;
    bool tick(const Work& work, std::ptrdiff_t stride, std::size_t number);
    void tick(Queue& queue);
    template <class ByAge>
    bool steps(const Work& work, const ByAge& segment);
    void put(const Segment& segment) const;
    bool fold(const Segment& segment);
    void relay(const Segment& segment) const;
    void get(const Segment& segment, const unsigned char* finished) const;

    Range part_of(Range segment) const;
    const unsigned char* input(const Segment& segment, int rank, const Run& run) const;
    unsigned char* sums(int domain, std::size_t tick_offset) const;
    unsigned char* relayed(std::size_t tick_offset) const;
    // How many ticks after the first domain this one folds a segment.
    int delay(int domain) const { return in_turns_ ? 0 : domain; }
    int domain() const { return domains_.of[rank_]; }
    const Ranks& neighbors() const { return domains_.ranks[domain()]; }

    const int rank_;
    const Domains& domains_;
    Ring& ring_;
    Barrier& barrier_;
    Queue sums_, gathers_;

    // Of the running call.
    bool in_turns_ = false;
    int position_ = 0;  // of this rank in its domain
    int parts_ = 0;     // of a segment, for the first ranks of the domain
    std::size_t segment_bytes_ = 0;
    std::size_t tick_bytes_ = 0;  // what a tick takes of each ring: a segment, then its sums
    std::size_t writes_ = 0;      // the offset of this tick's bytes in the rings
    std::size_t reads_ = 0;       // and of the previous tick's
};

}  // namespace hpcai::cpu
