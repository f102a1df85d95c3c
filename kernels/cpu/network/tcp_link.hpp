// A link over two TCP connections: all sends go to the right neighbor on a ring, and all receives
// come from the left one.
//
// A connection is one stream of bytes without headers, so a receive must be exactly as long as its
// send.
#pragma once
#include "link.hpp"

namespace hpcai::cpu {

class TcpLink final : public Link {
public:
    // right, left: sockets that do not block. The caller keeps them open, and closes them.
    TcpLink(int right, int left) : right_(right), left_(left) {}
    ~TcpLink() override { close_pipe(); }
    TcpLink(const TcpLink&) = delete;
    TcpLink& operator=(const TcpLink&) = delete;

    // With zero-copy, Linux reads the sender's pages until the neighbor has received the message.
    // So the neighbor acknowledges each message by one byte, and only that completes the send. Both
    // ends must switch between the same two messages.
    void set_zero_copy(bool zero_copy);
    // Whether Linux lets this process put its pages into a pipe. Some containers forbid that.
    static bool has_zero_copy();
    std::size_t spliced_bytes() const { return spliced_bytes_; }  // that were sent without a copy

    // The error codes are those of errno.
    int send(int slot, int peer, const unsigned char* data, std::size_t bytes) override;
    int receive(int slot, int peer, unsigned char* data, std::size_t bytes) override;
    int test(int slot, bool& complete) override;
    void pause(double seconds) override;

private:
    // What is left of a message.
    struct Message {
        unsigned char* data;
        std::size_t bytes;
        bool is_complete;
    };

    // Slots, in the order of their messages.
    class Queue {
    public:
        bool empty() const { return first_ == end_; }
        std::size_t size() const { return end_ - first_; }
        int front() const { return slots_[first_ % kMaxInFlight]; }
        void push(int slot) { slots_[end_++ % kMaxInFlight] = slot; }
        int pop() { return slots_[first_++ % kMaxInFlight]; }

    private:
        int slots_[kMaxInFlight] = {};
        std::size_t first_ = 0;
        std::size_t end_ = 0;
    };

    int write_messages();
    int read_message();
    int read_acknowledgments();
    long splice_some(const Message& message);
    void close_pipe();

    const int right_, left_;
    Message messages_[kMaxInFlight] = {};
    Queue sending_, unacknowledged_, receiving_;
    bool zero_copy_ = false;
    int pipe_[2] = {-1, -1};  // through which pages reach the connection
    std::size_t piped_bytes_ = 0;
    std::size_t spliced_bytes_ = 0;
};

}  // namespace hpcai::cpu
