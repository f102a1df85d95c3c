#include "parallel.hpp"

#include <exception>
#include <mutex>
#include <new>

#include "float_mode.hpp"
#include "pool.hpp"

namespace hpcai::cpu {
namespace {

OpenMp openmp;
Pool pool;
std::mutex team_in_use;
thread_local bool is_background = false;
thread_local bool is_in_region = false;

// How many parts of each thread's share have been taken.
struct alignas(128) {
    std::atomic<int> count;
} taken[kMaxThreads];

// One call of run_parts. A thread has the same share of the parts in each, so its cache may still
// hold their data. When it has finished, it helps the next thread.
struct Region {
    const int parts;
    void (*const call)(const void*, int);
    const void* const body;
    const int most_threads = std::min(parts, thread_count.load());
    const FloatMode::Bits mode = FloatMode::current();
    std::atomic<bool> has_failed{false};
    std::exception_ptr error{};

    void run(int thread, int team_size) noexcept {
        const int threads = std::min(team_size, most_threads);
        if (thread >= threads) return;
        const FloatMode of_caller(mode);
        is_in_region = true;
        try {
            call(body, parts * thread / threads);
            for (const int share : {thread, (thread + 1) % threads}) {
                const int first = parts * share / threads;
                const int length = parts * (share + 1) / threads - first;
                for (int i; length > 1 && (i = taken[share].count++) < length;)
                    call(body, first + i);
            }
        } catch (...) {
            if (!has_failed.exchange(true)) error = std::current_exception();
        }
        is_in_region = false;
    }
};

void run_in_pool(Region& region) {
    const auto task = [](void* argument, int thread, int threads) {
        static_cast<Region*>(argument)->run(thread, threads);
    };
    pool.run(region.most_threads, task, &region);
}

// Takes the whole team even for few parts, since GNU OpenMP ends the threads that a region omits.
void run_in_openmp(Region& region) {
    const auto task = [](void* argument) {
        static_cast<Region*>(argument)->run(openmp.get_thread_num(), openmp.get_num_threads());
    };
    openmp.parallel(task, &region, 0, 0);
}

// False if this thread cannot have the team now.
bool try_team(Region& region) {
    if (is_in_region || (is_background && is_computing)) return false;
    const std::unique_lock lock(team_in_use, std::try_to_lock);
    if (!lock || region.most_threads == 1) return false;
    for (int thread = 0; thread < region.most_threads; ++thread)
        taken[thread].count.store(1, std::memory_order_relaxed);
    if (!openmp.parallel)
        run_in_pool(region);
    else if (pthread_equal(openmp.owner, pthread_self()))
        run_in_openmp(region);
    else
        return false;
    return true;
}

// A child has none of the team's threads, and GNU OpenMP would wait for them.
void forget_team() {
    thread_count = 1;
    new (&pool) Pool;
    new (&team_in_use) std::mutex;
}

}  // namespace

void use_team(int threads, const OpenMp& runtime) {
    [[maybe_unused]] static const int once = pthread_atfork(nullptr, nullptr, forget_team);
    const std::lock_guard lock(team_in_use);
    openmp = runtime;
    thread_count = std::clamp(threads, 1, kMaxThreads);
}

void mark_as_background() { is_background = true; }

void run_parts(int parts, void (*call)(const void*, int), const void* body) {
    Region region{parts, call, body};
    if (!try_team(region))
        for (int part = 0; part < parts; ++part) call(body, part);
    if (region.error) std::rethrow_exception(region.error);
}

}  // namespace hpcai::cpu
