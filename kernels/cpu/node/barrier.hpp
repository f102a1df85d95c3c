// The barrier of a node's ranks, with a time limit. A rank whose wait fails *leaves*: that barrier
// and all later ones fail for every rank that has not passed them yet. Models: sleeper.pml and
// leave.pml in kernels/models.
#pragma once
#include <functional>
#include <vector>

#include "slot.hpp"

namespace hpcai::cpu {

class Barrier {
public:
    // crowded: there are more ranks than cores, so yield early.
    Barrier(int rank, int size, Slot* slots, double timeout_s, bool crowded);
    Barrier(const Barrier&) = delete;
    Barrier& operator=(const Barrier&) = delete;

    // Arrive, and wait for all ranks. False: this rank has left, and failure() says why.
    bool pass() {
        return pass(kNoAnnouncement, [] {});
    }

    // The barrier at the start of a call. It waits on the announcements with this index, whose
    // cache lines bring all that the ranks must know. A leader runs `lead` after all ranks have
    // arrived and before any rank of its group continues.
    template <class Lead>
    bool pass(int announcement, Lead lead) {
        if (!arrive_and_wait(announcement)) return false;
        if (leader == rank_) {
            lead();
            publish(slots_[rank_].release.arrivals);
        }
        return true;
    }

    Status failure() const { return failure_; }
    bool anyone_left() const { return slots_[0].anyone_left.load(std::memory_order_seq_cst); }
    std::uint32_t epoch() const { return epoch_; }
    // Wait until every rank has reached this barrier, has left or has ended. False after the limit.
    bool await_quiet(std::uint32_t epoch, double limit_s) const;

    // Ranks that the last barrier lacks, and whose processes have ended.
    std::vector<int> missing() const { return ranks_that(&Barrier::is_missing); }
    std::vector<int> ended() const { return ranks_that(&Barrier::has_ended); }
    // The rank that left first and its reason; -1 and DONE if no rank has left.
    std::pair<int, int> first_to_leave() const {
        const int rank = int(slots_[0].anyone_left) - 1;
        return {rank, rank < 0 ? DONE : Status(slots_[rank].left.load())};
    }

    // From now on end a wait for a rank whose process has ended. False if Linux cannot tell.
    bool watch();
    // End all ranks' waits, now and later. From any thread.
    void revoke() { slots_[0].revoked.store(1, std::memory_order_seq_cst); }
    bool revoked() const { return slots_[0].revoked.load(std::memory_order_acquire); }

    // An arrival needs a fence before it checks for sleepers and for ranks that have left. Ranks
    // seldom sleep or leave, so with `uses_membarrier` those ranks make Linux run the fence on all
    // cores. All ranks must have registered.
    static bool register_membarrier();
    bool uses_membarrier = false;

    // The rank that gathers all arrivals and releases this rank's group; a leader's leader is
    // itself. G groups read about (G + 1) P cache lines instead of P * P, for one more hop.
    // kNoLeader, on all ranks or none: every rank reads all arrivals.
    static constexpr int kNoLeader = -1;
    static constexpr int kMaxUngathered = 32;
    int leader;
    bool gathers() const { return leader != kNoLeader; }

    double timeout_s;
    // A long wait calls `on_wait` for signals, and often (with true) while `messages` is above 0.
    // It returns false to end the wait.
    std::function<bool(bool)> on_wait;
    const std::int64_t* messages = nullptr;
    // Set while a schedule has messages in flight, for which another node may wait: moves them.
    std::function<void()> advance;
    // When the present wait began (CLOCK_MONOTONIC; 0: there is none), and all waits beyond the
    // spinning, in seconds.
    std::atomic<double> waiting_since{0}, waited_s{0};

private:
    static constexpr int kNoAnnouncement = -1;

    bool arrive_and_wait(int announcement);
    void publish(Word& counter);
    Status wait_for(Slot& owner, const Word& watched, Word& futex);
    Status sleep(const Word& watched, Word& futex, double& begin);
    Status reason_to_give_up(bool checks_exits) const;
    bool is_abandoned() const;
    bool leave(Status reason);
    bool all_reached(std::uint32_t epoch) const;
    void fence_all() const;
    bool is_missing(int rank) const;
    bool has_ended(int rank) const;
    bool has_left(int rank) const { return slots_[rank].left.load(std::memory_order_acquire); }
    std::vector<int> ranks_that(bool (Barrier::*holds)(int) const) const;

    const int rank_, size_, spins_;
    Slot* const slots_;
    std::uint32_t epoch_;  // the number of the last barrier; it wraps
    Status failure_ = DONE;
    bool watches_ = false;
};

}  // namespace hpcai::cpu
