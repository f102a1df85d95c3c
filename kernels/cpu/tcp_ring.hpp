// A ring over TCP connections, as one stream of bytes: a rank sends to the right what came from the left, folded or as it is.
//
// The kernel copies bytes from an array into the connection. On the other side it copies them into a buffer that stays in the cache,
// from which they are folded; in a lap that copies, right into the array. What is finished goes on at once, however little it is, so
// there are no messages, and none to agree about.
#pragma once
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "fold.hpp"

namespace hpcai::cpu {

constexpr std::size_t kPiece = 128 << 10;  // bytes that are moved at a time: what is folded is still in the cache
constexpr int kCopied = -1;

// What comes from the left: n elements for the memory `at`, folded into it by `op` and divided; with kCopied as they are. Where `rounded`
// is not null they are then rounded to 16 bits there, and go on from there. `forward`: they go on to the right.
// `operand`: 0, but where two ranks exchange whole arrays, and both reduce them: 1 or 2, which operand of `op` this rank's element is.
// Then no more is received than has been sent, since the result takes its place.
struct Arrival {
    unsigned char* at;
    std::size_t n, itemsize;
    Type type;
    int op;
    long divisor;
    unsigned char* rounded;
    Type rounded_type;
    bool forward;
    int operand;

    const unsigned char* result() const { return rounded ? rounded : at; }
    std::size_t result_itemsize() const { return rounded ? 2 : itemsize; }
};

class TcpRing {
  public:
    enum State : int { MOVING, FINISHED, BROKEN };

    // right, left: sockets, which may be the same one. buffer: of kPiece bytes, for what is folded. first: what is sent before all that
    // arrives.
    TcpRing(int right, int left, unsigned char* buffer, const unsigned char* first, std::size_t first_bytes, std::vector<Arrival> arrivals);

    // Begin anew, with the same memory, after all has been moved.
    void again();

    // Move bytes, and wait up to `wait_s` for more of them. Returns soon after that time at the latest. BROKEN: a neighbour is gone.
    State advance(double wait_s);

    std::size_t moved() const { return sent_ + came_; }  // bytes, both ways

  private:
    using Clock = std::chrono::steady_clock;

    struct Departure {
        const unsigned char* at;
        std::size_t bytes, arrival;  // by number, or kFirst
    };

    std::size_t sendable() const;
    std::size_t receivable() const;
    bool send_some();
    bool receive_some();
    void finish(const Arrival& arrival, std::size_t n);
    bool await(double limit_s) const;
    bool all_sent() const { return leaving_ == departures_.size(); }
    bool all_here() const { return arriving_ == arrivals_.size(); }
    void skip_finished();

    int right_, left_;
    unsigned char* buffer_;
    std::vector<Arrival> arrivals_;
    std::vector<Departure> departures_;
    std::size_t arriving_ = 0, here_ = 0, held_ = 0;  // the arrival that comes now, its finished elements, the bytes behind them
    std::size_t leaving_ = 0, gone_ = 0;              // the departure that is sent now, and its sent bytes
    std::size_t sent_ = 0, came_ = 0;                 // bytes in all
    bool broken_ = false, exchanges_ = false;
    Clock::time_point last_moved_ = Clock::now();
};

}  // namespace hpcai::cpu
