// Threads of our own, where OpenMP has none to lend (parallel.hpp). They start at their
// first use, take no signals, and never end.
#pragma once
#include <linux/futex.h>
#include <sched.h>
#include <signal.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <atomic>
#include <climits>
#include <thread>

#include "clock.hpp"
#include "parallel.hpp"

namespace hpcai::cpu {

class Pool {
public:
    using Task = void (*)(void* argument, int thread, int threads);

    // Run the task once for each of so many threads, of which the caller is the first. It also
    // stands in for those that have not begun by then, so it never waits for one that lacks a core.
    // One caller at a time.
    void run(int threads, Task task, void* argument) {
        grow(threads);
        task_ = task;
        argument_ = argument;
        threads_ = threads;
        callers_core_.store(sched_getcpu(), std::memory_order_relaxed);
        for (int i = 1; i < threads; ++i) workers_[i].state.store(ASKED, std::memory_order_release);
        ++calls_;
        if (sleepers_)
            syscall(SYS_futex, &calls_, FUTEX_WAKE_PRIVATE, INT_MAX, nullptr, nullptr, 0);
        task(argument, 0, threads);
        for (int i = threads - 1; i > 0; --i) run_if_asked(i);
        for (int i = 1; i < threads; ++i)
            while (workers_[i].state != IDLE) sched_yield();
    }

    // Threads that start from now on run on these processors; if there are none, on the caller's.
    void place_on(const std::vector<int>& cpus) {
        CPU_ZERO(&cpus_);
        for (const int cpu : cpus) CPU_SET(cpu, &cpus_);
    }

private:
    enum State { IDLE, ASKED, BUSY };
    struct alignas(128) Worker {
        std::atomic<State> state{IDLE};
    };

    // seconds after a call in which a worker yields its core before it sleeps
    static constexpr double kYieldSeconds = 0.001;

    void grow(int threads) {
        if (started_ >= threads) return;
        sigset_t blocked, before;
        sigfillset(&blocked);
        for (const int fault : {SIGSEGV, SIGBUS, SIGFPE, SIGILL}) sigdelset(&blocked, fault);
        pthread_sigmask(SIG_SETMASK, &blocked, &before);
        try {
            for (; started_ < threads; ++started_) {
                std::thread worker(&Pool::work, this, started_, cpus_);
                pthread_setname_np(worker.native_handle(), "hpcai kernels");
                worker.detach();
            }
        } catch (const std::exception&) {
            started_ = kMaxThreads;  // as under ulimit -u; the caller stands in
        }
        pthread_sigmask(SIG_SETMASK, &before, nullptr);
    }

    void run_if_asked(int thread) {
        std::atomic<State>& state = workers_[thread].state;
        State asked = ASKED;
        if (state != ASKED || !state.compare_exchange_strong(asked, BUSY)) return;
        task_(argument_, thread, threads_);
        state.store(IDLE, std::memory_order_release);
    }

    void work(int thread, cpu_set_t cpus) {
        if (CPU_COUNT(&cpus)) sched_setaffinity(0, sizeof cpus, &cpus);
        for (;;) {
            const std::uint32_t seen = calls_;
            leave_callers_core();
            run_if_asked(thread);
            for (const double end = now() + kYieldSeconds; calls_ == seen && now() < end;)
                sched_yield();
            if (calls_ != seen) continue;
            ++sleepers_;
            syscall(SYS_futex, &calls_, FUTEX_WAIT_PRIVATE, seen, nullptr, nullptr, 0);
            --sleepers_;
        }
    }

    // Linux wakes a thread beside its waker if no core is idle, as when the threads of BLAS spin.
    void leave_callers_core() const {
        const int core = callers_core_.load(std::memory_order_relaxed);
        cpu_set_t allowed;
        if (sched_getcpu() != core || sched_getaffinity(0, sizeof allowed, &allowed)) return;
        cpu_set_t others = allowed;
        CPU_CLR(core, &others);
        if (sched_setaffinity(0, sizeof others, &others) == 0)
            sched_setaffinity(0, sizeof allowed, &allowed);
    }

    Worker workers_[kMaxThreads];
    cpu_set_t cpus_{};
    std::atomic<std::uint32_t> calls_{0}, sleepers_{0};
    std::atomic<int> callers_core_{-1};
    Task task_ = nullptr;
    void* argument_ = nullptr;
    int threads_ = 0;
    int started_ = 1;
};

}  // namespace hpcai::cpu
