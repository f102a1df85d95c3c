#include "tcp_link.hpp"

#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>

namespace hpcai::cpu {
namespace {

constexpr int kPipeBytes = 512 << 10;

// The error of a system call that has moved no byte; 0 if it can be tried again.
int error_of(long result) {
    if (result == 0) return ECONNRESET;
    return errno == EAGAIN || errno == EINTR ? 0 : errno;
}

}  // namespace

// splice has no MSG_NOSIGNAL, so a program that does not ignore SIGPIPE, as Python does, would die
// with its neighbor. Such a program copies instead.
void TcpLink::set_zero_copy(bool zero_copy) {
    zero_copy_ = zero_copy;
    if (!zero_copy) return;
    struct sigaction on_sigpipe;
    if (sigaction(SIGPIPE, nullptr, &on_sigpipe) || on_sigpipe.sa_handler != SIG_IGN)
        return close_pipe();
    if (pipe_[0] >= 0 || pipe2(pipe_, O_NONBLOCK | O_CLOEXEC)) return;
    if (fcntl(pipe_[1], F_SETPIPE_SZ, kPipeBytes) < 0) close_pipe();
}

bool TcpLink::has_zero_copy() {
    int ends[2];
    if (pipe2(ends, O_NONBLOCK | O_CLOEXEC)) return false;
    const iovec byte{ends, 1};
    const bool works = vmsplice(ends[1], &byte, 1, SPLICE_F_NONBLOCK) == 1;
    for (int end : ends) close(end);
    return works;
}

void TcpLink::close_pipe() {
    for (int& end : pipe_)
        if (end >= 0) close(std::exchange(end, -1));
    piped_bytes_ = 0;
}

int TcpLink::send(int slot, int, const unsigned char* data, std::size_t bytes) {
    messages_[slot] = {const_cast<unsigned char*>(data), bytes, false};
    sending_.push(slot);
    return write_messages();
}

int TcpLink::receive(int slot, int, unsigned char* data, std::size_t bytes) {
    messages_[slot] = {data, bytes, false};
    receiving_.push(slot);
    return 0;
}

int TcpLink::test(int slot, bool& complete) {
    const Message& message = messages_[slot];
    int error = write_messages();
    if (!error && !message.is_complete && !message.bytes) error = read_acknowledgments();
    if (!error && !message.is_complete) error = read_message();
    complete = message.is_complete;
    return error;
}

void TcpLink::pause(double seconds) {
    pollfd ends[] = {{receiving_.empty() ? -1 : left_, POLLIN, 0},
                     {sending_.empty() ? -1 : right_, POLLOUT, 0}};
    const timespec limit{0, long(1e9 * seconds)};
    ppoll(ends, 2, &limit, nullptr);
}

// Write until the connection is full.
int TcpLink::write_messages() {
    while (!sending_.empty()) {
        Message& message = messages_[sending_.front()];
        const long written = zero_copy_ && pipe_[0] >= 0
                                 ? splice_some(message)
                                 : ::send(right_, message.data, message.bytes, MSG_NOSIGNAL);
        if (written <= 0) return error_of(written);
        message.data += written;
        message.bytes -= std::size_t(written);
        if (message.bytes) return 0;
        message.is_complete = !zero_copy_;
        const int slot = sending_.pop();
        if (zero_copy_) unacknowledged_.push(slot);
    }
    return 0;
}

// As send, through the pipe. After any failure but a full connection, send takes over: it reports a
// broken connection too.
long TcpLink::splice_some(const Message& message) {
    const iovec pages{message.data, message.bytes};
    if (!piped_bytes_)
        piped_bytes_ =
            std::size_t(std::max<long>(0, vmsplice(pipe_[1], &pages, 1, SPLICE_F_NONBLOCK)));
    const long written =
        piped_bytes_ ? splice(pipe_[0], nullptr, right_, nullptr, piped_bytes_, SPLICE_F_NONBLOCK)
                     : 0;
    if (written > 0) {
        piped_bytes_ -= std::size_t(written);
        spliced_bytes_ += std::size_t(written);
    }
    if (written > 0 || !error_of(written)) return written;
    close_pipe();
    return ::send(right_, message.data, message.bytes, MSG_NOSIGNAL);
}

// Read into the first receive only, so that its fold finds the bytes in the cache.
int TcpLink::read_message() {
    if (receiving_.empty()) return 0;
    Message& message = messages_[receiving_.front()];
    if (message.bytes) {
        const long count = recv(left_, message.data, message.bytes, 0);
        if (count <= 0) return error_of(count);
        message.data += count;
        message.bytes -= std::size_t(count);
        if (message.bytes) return 0;
    }
    if (zero_copy_)
        if (const long written = ::send(left_, "", 1, MSG_NOSIGNAL); written <= 0)
            return error_of(written);
    message.is_complete = true;
    receiving_.pop();
    return 0;
}

int TcpLink::read_acknowledgments() {
    if (unacknowledged_.empty()) return 0;
    unsigned char bytes[kMaxInFlight];
    const long count = recv(right_, bytes, unacknowledged_.size(), 0);
    if (count <= 0) return error_of(count);
    for (long i = 0; i < count; ++i) messages_[unacknowledged_.pop()].is_complete = true;
    return 0;
}

}  // namespace hpcai::cpu
