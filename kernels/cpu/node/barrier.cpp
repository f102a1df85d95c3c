#include "barrier.hpp"

#include <linux/futex.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include <cerrno>
#include <cmath>
#include <cstring>

#include "../base/clock.hpp"

// The headers of a cluster's compiler may be older than its kernel.
#if !defined(SYS_pidfd_open)
#define SYS_pidfd_open 434
#endif
#if !defined(SYS_membarrier) && defined(__x86_64__)
#define SYS_membarrier 324
#endif

namespace hpcai::cpu {
namespace {

// MEMBARRIER_CMD_GLOBAL_EXPEDITED, and its registration
constexpr int kFenceAllCores = 2;
constexpr int kRegisterForFences = 4;

constexpr double kYieldSeconds = 0.001;  // seconds in which a rank yields its core before it sleeps
constexpr double kSpinSeconds = 20e-6;   // or spins, if it shares that core
// seconds before and between the checks for ended processes, which take three system calls for each
// missing rank
constexpr double kExitCheckInterval = 0.02;
constexpr long kNap = 20'000'000;    // nanoseconds
constexpr long kShortNap = 200'000;  // nanoseconds

inline void relax() {
#if defined(__x86_64__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    asm volatile("isb");
#endif
}

constexpr bool at_least(std::uint32_t count, std::uint32_t epoch) {
    return std::int32_t(count - epoch) >= 0;
}
static_assert(at_least(0, ~0u) && !at_least(~0u, 0), "counters wrap");

bool reached(const Word& counter, std::uint32_t epoch) {
    return at_least(counter.load(std::memory_order_acquire), epoch);
}

void futex_wait(Word& word, std::uint32_t seen, long nanoseconds) {
    const timespec limit{0, nanoseconds};
    syscall(SYS_futex, &word, FUTEX_WAIT, seen, &limit, nullptr, 0);
}

void futex_wake(Word& word) {
    syscall(SYS_futex, &word, FUTEX_WAKE, kMaxRanks, nullptr, nullptr, 0);
}

bool membarrier(int command) { return syscall(SYS_membarrier, command, 0, 0) == 0; }

}  // namespace

Barrier::Barrier(int rank, int size, Slot* slots, double timeout, bool crowded)
    : predecessors(size, kNobody),
      timeout_s(timeout),
      rank_(rank),
      size_(size),
      spins_(crowded ? 20 : 100),
      slots_(slots),
      epoch_(slots[rank].arrivals) {
    slots_[rank_].pid = getpid();
}

void Barrier::arrange(const Ranks& parents, const std::vector<Ranks>& groups) {
    places_.assign(groups.empty() ? 0 : size_, {});
    group_.clear();
    root_ = kNobody;
    for (const Ranks& group : groups) {
        const int leader = group.front();
        places_[leader].previous_leader = std::exchange(root_, leader);
        if (leader == rank_) group_ = group;
        for (const int r : group) {
            places_[r].leader = leader;
            if (parents[r] != kNobody) places_[parents[r]].children.push_back(r);
        }
    }
}

bool Barrier::register_membarrier() {
    return membarrier(kRegisterForFences) && membarrier(kFenceAllCores);
}

void Barrier::fence_all() const {
    if (uses_membarrier)
        membarrier(kFenceAllCores);
    else
        std::atomic_thread_fence(std::memory_order_seq_cst);
}

// Only its owner writes a counter.
void Barrier::publish(Word& counter) {
    counter.store(epoch_, std::memory_order_release);
    if (uses_membarrier)
        std::atomic_signal_fence(std::memory_order_seq_cst);
    else
        std::atomic_thread_fence(std::memory_order_seq_cst);
    if (slots_[rank_].sleepers.load(std::memory_order_relaxed)) futex_wake(counter);
}

// Spin for a microsecond in all: the other ranks usually arrive soon, and a rank that shares this
// core waits meanwhile.
inline bool Barrier::await(int rank, const Word& watched, Word& futex) {
    for (; !reached(watched, epoch_); --spins_left_) {
        if (spins_left_ == 0) {
            const Status status = wait_for(slots_[rank], watched, futex);
            return status == DONE || leave(status);
        }
        relax();
    }
    return true;
}

inline bool Barrier::has_passed() { return !(anyone_left() && is_abandoned()) || leave(ABANDONED); }

bool Barrier::pass() {
    if (!gather(kNoAnnouncement) || (is_tree() && !release(0))) return false;
    epoch_in_turns_.store(-1, std::memory_order_relaxed);
    return true;
}

bool Barrier::await_turn(bool waits) {
    epoch_in_turns_.store(++epoch_, std::memory_order_relaxed);
    spins_left_ = spins_;
    if (const int before = predecessors[rank_]; waits && before != kNobody)
        if (!await(before, slots_[before].arrivals, slots_[before].arrivals)) return false;
    --epoch_;  // `pass` counts it
    return true;
}

// A flat barrier waits on the announcements, whose cache lines bring all that the ranks must know.
bool Barrier::gather(int announcement) {
    ++epoch_;
    spins_left_ = spins_;
    Slot& mine = slots_[rank_];
    const bool announces = announcement != kNoAnnouncement;
    if (announces)
        mine.announcements[announcement].arrivals.store(epoch_, std::memory_order_release);
    if (is_tree()) {
        if (epoch_in_turns_.load(std::memory_order_relaxed) < 0)
            mine.arrivals.store(epoch_, std::memory_order_release);  // the report has the fence
        else
            publish(mine.arrivals);
        for (const int child : children())
            if (!await(child, slots_[child].report)) return false;
        return true;
    }
    publish(mine.arrivals);
    for (int step = 1; step < size_; ++step) {
        const int r = rank_ + step < size_ ? rank_ + step : rank_ + step - size_;
        Slot& other = slots_[r];
        const Word& watched =
            announces ? other.announcements[announcement].arrivals : other.arrivals;
        if (!await(r, watched, other.arrivals)) return false;
    }
    return has_passed();
}

bool Barrier::await_previous() {
    const int previous = previous_leader();
    return previous == kNobody || await(previous, slots_[previous].report);
}

bool Barrier::release(std::size_t message_bytes) {
    Slot& mine = slots_[rank_];
    publish(mine.report.arrivals);
    const int leader = places_[rank_].leader;
    if (leader != rank_) return await(leader, verdict_of(leader)) && has_passed();
    if (!is_root()) {
        Report& verdict = verdict_of(root_);
        if (!await(root_, verdict)) return false;
        mine.verdict.agreement = verdict.agreement;
        std::memcpy(mine.verdict.message, verdict.message, message_bytes);
        publish(mine.verdict.arrivals);
    }
    return has_passed();
}

// Yield the core, then sleep. The owner writes `watched` no later than `futex`.
Status Barrier::wait_for(Slot& owner, const Word& watched, Word& futex) {
    if (shares_core)
        for (const double end = now() + kSpinSeconds; now() < end; relax())
            if (reached(watched, epoch_)) return DONE;
    const int yields = shares_core ? 0 : 1000;
    for (int i = 0; i < std::min(3, yields); ++i) {
        if (reached(watched, epoch_)) return DONE;
        sched_yield();
    }
    double begin = now();  // shorter waits are not lateness, and are not worth reading the clock
    // On a busy core each yield may take milliseconds, in which the end of a rank goes unnoticed.
    for (int i = 3; i < yields && !reached(watched, epoch_) && now() < begin + kYieldSeconds; ++i) {
        if (advance) advance();
        sched_yield();
    }
    Status status = DONE;
    if (!reached(watched, epoch_)) {
        owner.sleepers.fetch_add(1, std::memory_order_seq_cst);
        fence_all();
        status = sleep(watched, futex, begin);
        owner.sleepers.fetch_sub(1, std::memory_order_seq_cst);
        waiting_since.store(0, std::memory_order_relaxed);
    }
    waited_s.store(waited_s.load(std::memory_order_relaxed) + now() - begin,
                   std::memory_order_relaxed);
    return status;
}

// `begin` moves on by the time for which the job was suspended.
Status Barrier::sleep(const Word& watched, Word& futex, double& begin) {
    for (double polled_at = begin, signals_due = begin + kSignalInterval;
         !reached(watched, epoch_);) {
        const double before = std::exchange(polled_at, now());
        if (polled_at - before > kMaxCountedPause) begin += polled_at - before - kMaxCountedPause;
        waiting_since.store(begin, std::memory_order_relaxed);
        const bool checks_exits = watches_ && polled_at - begin >= kExitCheckInterval &&
                                  takes_turn_to_check_exits(polled_at);
        const Status reason =
            polled_at - begin >= timeout_s ? STALLED : reason_to_give_up(checks_exits);
        // a rank may arrive and then end
        if (reason != DONE) return reached(watched, epoch_) ? DONE : reason;

        const bool moves_messages = messages && __atomic_load_n(messages, __ATOMIC_RELAXED) > 0;
        if (on_wait && (moves_messages || polled_at >= signals_due)) {
            if (!on_wait(moves_messages)) return INTERRUPTED;
            signals_due = polled_at + kSignalInterval;
        }
        if (advance) advance();
        const long nap = moves_messages || advance ? kShortNap : kNap;
        const std::uint32_t seen = futex.load(std::memory_order_seq_cst);
        if (!at_least(seen, epoch_)) futex_wait(futex, seen, nap);
    }
    return DONE;
}

// One sleeper checks for all, until it finds a process that has ended.
bool Barrier::takes_turn_to_check_exits(double time) const {
    if (slots_[0].anyone_ended.load(std::memory_order_relaxed)) return true;
    std::atomic<double>& checked_at = slots_[0].exits_checked_at;
    double before = checked_at.load(std::memory_order_relaxed);
    return std::abs(time - before) >= kExitCheckInterval &&
           checked_at.compare_exchange_strong(before, time, std::memory_order_relaxed);
}

// DONE while there is a reason to wait. A late rank is awaited even after other ranks have left, so
// that every rank's error names the late rank.
Status Barrier::reason_to_give_up(bool checks_exits) const {
    if (revoked()) return STALLED;
    if (!checks_exits && !anyone_left()) return DONE;
    bool late = false;
    for (int r = 0; r < size_; ++r) {
        if (!is_missing(r)) continue;
        if (checks_exits && has_ended(r) && is_missing(r)) {
            slots_[0].anyone_ended.store(1, std::memory_order_relaxed);
            return STALLED;
        }
        late |= !has_left(r);
    }
    return !late && is_abandoned() ? ABANDONED : DONE;
}

// A rank that has left at a later barrier has done its part for this one.
bool Barrier::is_abandoned() const {
    for (int r = 0; r < size_; ++r)
        if (has_left(r) && !reached(slots_[r].arrivals, epoch_ + 1)) return true;
    return false;
}

// A rank arrives and then checks who has left; this rank leaves and then checks who has arrived. So
// one sees the other.
bool Barrier::leave(Status reason) {
    failure_ = reason;
    slots_[rank_].left.store(reason, std::memory_order_seq_cst);
    std::uint32_t nobody = 0;
    slots_[0].anyone_left.compare_exchange_strong(nobody, rank_ + 1, std::memory_order_seq_cst);
    fence_all();
    return false;
}

bool Barrier::all_reached(std::uint32_t epoch) const {
    for (int r = 0; r < size_; ++r)
        if (!reached(slots_[r].arrivals, epoch)) return false;
    return true;
}

bool Barrier::await_quiet(std::uint32_t epoch, double limit_s) const {
    const double end = now() + limit_s;
    const timespec nap{0, kShortNap};
    for (int r = 0; r < size_; ++r)
        while (!reached(slots_[r].arrivals, epoch) && !has_left(r) && !has_ended(r)) {
            if (now() > end) return false;
            nanosleep(&nap, nullptr);
        }
    return true;
}

// From any thread. A rank that waits for its turn is not missing. Once all ranks have arrived, a
// rank that holds up the tree is.
bool Barrier::is_missing(int rank) const {
    const std::int64_t in_turns = epoch_in_turns_.load(std::memory_order_relaxed);
    const std::uint32_t epoch =
        in_turns < 0 ? slots_[rank_].arrivals.load(std::memory_order_relaxed) : in_turns;
    if (!reached(slots_[rank].arrivals, epoch)) {
        const int before = in_turns < 0 ? kNobody : predecessors[rank];
        return before == kNobody || reached(slots_[before].arrivals, epoch);
    }
    return is_tree() && rank != rank_ && holds_up_tree(rank, epoch) && all_reached(epoch);
}

// Whether a rank has all that it waits for, but has not passed it on.
bool Barrier::holds_up_tree(int rank, std::uint32_t epoch) const {
    const auto has_reported = [&](int r) {
        return r == kNobody || reached(slots_[r].report.arrivals, epoch);
    };
    const Place& place = places_[rank];
    if (!has_reported(rank))
        return has_reported(place.previous_leader) &&
               std::all_of(place.children.begin(), place.children.end(), has_reported);
    return place.leader == rank && has_reported(root_) &&
           !reached(verdict_of(rank).arrivals, epoch);
}

bool Barrier::watch() {
    const int pidfd = int(syscall(SYS_pidfd_open, getpid(), 0));
    watches_ = pidfd >= 0;
    if (watches_) close(pidfd);
    return watches_;
}

// A pidfd is readable when its process has ended, also if nobody has waited for the process yet.
// None is kept, since a node may have hundreds of ranks. If Linux has given the number to another
// process meanwhile, the wait ends at its timeout.
bool Barrier::has_ended(int rank) const {
    if (!watches_) return false;
    const auto pid = pid_t(slots_[rank].pid);
    pollfd process{int(syscall(SYS_pidfd_open, pid, 0)), POLLIN, 0};
    // the process is gone, or the descriptors have run out
    if (process.fd < 0) return kill(pid, 0) < 0 && errno == ESRCH;
    const bool ended = poll(&process, 1, 0) == 1 && (process.revents & POLLIN);
    close(process.fd);
    return ended;
}

std::vector<int> Barrier::ranks_that(bool (Barrier::*holds)(int) const) const {
    std::vector<int> ranks;
    for (int r = 0; r < size_; ++r)
        if ((this->*holds)(r)) ranks.push_back(r);
    return ranks;
}

}  // namespace hpcai::cpu
