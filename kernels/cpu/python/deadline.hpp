// Ends this process after a time, unless it is canceled. It does not need the GIL. It counts short
// sleeps, so that time in which the process was suspended does not count.
#pragma once

#include <sys/socket.h>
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
    // code: the exit code; with -1 only the message is written.
    // launcher: a PMI-1 connection on which to ask for the end of the job, as MPI_Abort does; -1
    // for none.
    Deadline(double seconds, int code, std::string message, int launcher)
        : thread_([this, seconds, code, launcher, message = std::move(message)] {
              std::unique_lock lock(mutex_);
              for (double left = seconds; left > 0; left -= kNap) {
                  const std::chrono::duration<double> nap(std::min(left, kNap));
                  if (changed_.wait_for(lock, nap, [this] { return canceled_; })) return;
              }
              // a failure cannot be reported
              if (::write(STDERR_FILENO, message.data(), message.size()) < 0) {
              }
              if (code < 0) return;
              if (launcher >= 0) {
                  // the launcher drops output that it has not read
                  std::this_thread::sleep_for(std::chrono::milliseconds(200));
                  const std::string line = "cmd=abort exitcode=" + std::to_string(code) + "\n";
                  ::send(launcher, line.data(), line.size(), MSG_NOSIGNAL);
              }
              ::_exit(code);
          }) {}

    ~Deadline() { call_off(); }

    void call_off() {
        {
            std::lock_guard lock(mutex_);
            canceled_ = true;
        }
        changed_.notify_all();
        if (thread_.joinable()) thread_.join();
    }

private:
    static constexpr double kNap = 0.5;
    std::mutex mutex_;
    std::condition_variable changed_;
    bool canceled_ = false;
    std::thread thread_;
};

}  // namespace hpcai::cpu
