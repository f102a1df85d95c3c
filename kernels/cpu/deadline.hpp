// Ends this process after a time, unless it is cancelled. It does not need the GIL. It counts short sleeps, so that time in which
// the process was suspended does not count.
#pragma once

#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <mutex>
#include <string>
#include <thread>

namespace hpcai::cpu {

class Deadline {
public:
    Deadline(double seconds, int code, std::string words)
        : thread_([this, seconds, code, words = std::move(words)] {
              std::unique_lock lock(mutex_);
              for (double left = seconds; left > 0; left -= kNap) {
                  const std::chrono::duration<double> nap(std::min(left, kNap));
                  if (changed_.wait_for(lock, nap, [this] { return off_; })) return;
              }
              if (::write(STDERR_FILENO, words.data(), words.size()) < 0) {}  // a failure cannot be reported
              ::_exit(code);
          }) {}

    ~Deadline() { call_off(); }

    void call_off() {
        {
            std::lock_guard lock(mutex_);
            off_ = true;
        }
        changed_.notify_all();
        if (thread_.joinable()) thread_.join();
    }

private:
    static constexpr double kNap = 0.5;
    std::mutex mutex_;
    std::condition_variable changed_;
    bool off_ = false;
    std::thread thread_;
};

}  // namespace hpcai::cpu
