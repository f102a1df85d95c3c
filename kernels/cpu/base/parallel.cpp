#include "parallel.hpp"

#include <dirent.h>
#include <sys/stat.h>

#include <cstdlib>
#include <exception>
#include <mutex>
#include <new>

#include "float_mode.hpp"
#include "pool.hpp"
#include "solo.hpp"

namespace hpcai::cpu {
namespace {

OpenMp openmp;
// The size of the owner's team, by which a program also limits our own threads.
std::atomic<int> openmp_threads{kMaxThreads};
bool is_openmp_started = false;
nlink_t threads_at_probe = 0;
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
    const int most_threads = std::min({parts, thread_count.load(), openmp_threads.load()});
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

bool owns_openmp() { return openmp.parallel && pthread_equal(openmp.owner, pthread_self()); }

void note_openmp_threads() {
    if (owns_openmp() && openmp.get_max_threads) openmp_threads = openmp.get_max_threads();
}

constexpr char kThreadsFolder[] = "/proc/self/task";

std::vector<long> threads_of_process() {
    std::vector<long> ids;
    if (DIR* const folder = opendir(kThreadsFolder)) {
        while (const dirent* entry = readdir(folder)) ids.push_back(std::atol(entry->d_name));
        closedir(folder);
    }
    return ids;
}

// Whether the program has started OpenMP's team. If we did, its forked workers would wait for
// threads that they do not have. OpenMP cannot be asked, so an empty region shows whether the
// second thread is new, and a new team is ended at once.
bool has_started_openmp() {
    if (is_openmp_started || !openmp.pause_resource_all) return true;
    struct stat folder;  // it has a link for each thread
    if (stat(kThreadsFolder, &folder) || folder.st_nlink == threads_at_probe) return false;
    threads_at_probe = folder.st_nlink;
    const std::vector<long> before = threads_of_process();
    if (before.empty()) return false;
    long second = 0;
    const auto identify = [](void* id) {
        if (openmp.get_thread_num() == 1) *static_cast<long*>(id) = syscall(SYS_gettid);
    };
    openmp.parallel(identify, &second, 0, 0);
    if (!second) return false;
    is_openmp_started = std::find(before.begin(), before.end(), second) != before.end();
    constexpr int kSoftPause = 1;
    if (!is_openmp_started) openmp.pause_resource_all(kSoftPause);
    return is_openmp_started;
}

// False if this thread cannot have the team now.
bool try_team(Region& region) {
    if (is_in_region || is_solo || (is_background && is_computing)) return false;
    const std::unique_lock lock(team_in_use, std::try_to_lock);
    if (!lock || region.most_threads == 1) return false;
    for (int thread = 0; thread < region.most_threads; ++thread)
        taken[thread].count.store(1, std::memory_order_relaxed);
    if (owns_openmp() && has_started_openmp())
        run_in_openmp(region);
    else
        run_in_pool(region);
    return true;
}

// A child has none of the team's threads, and GNU OpenMP would wait for them.
void forget_team() {
    thread_count = 1;
    openmp = {};
    new (&pool) Pool;
    new (&team_in_use) std::mutex;
}

}  // namespace

void use_team(int threads, const OpenMp& runtime, const std::vector<int>& cpus) {
    [[maybe_unused]] static const int once = pthread_atfork(nullptr, nullptr, forget_team);
    const std::lock_guard lock(team_in_use);
    if (runtime.parallel != openmp.parallel) {
        is_openmp_started = false;
        threads_at_probe = 0;
        openmp_threads = kMaxThreads;
    }
    openmp = runtime;
    pool.place_on(cpus);
    thread_count = std::clamp(threads, 1, kMaxThreads);
}

int available_threads() { return is_in_region ? 1 : thread_count.load(); }

void set_computing(bool computing) {
    note_openmp_threads();
    is_computing = computing;
}

void mark_as_background() { is_background = true; }

void run_parts(int parts, void (*call)(const void*, int), const void* body) {
    note_openmp_threads();
    Region region{parts, call, body};
    if (!try_team(region))
        for (int part = 0; part < parts; ++part) call(body, part);
    if (region.error) std::rethrow_exception(region.error);
}

}  // namespace hpcai::cpu
