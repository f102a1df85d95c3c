// The fast path of a program's short messages (hpcai/comm/calls/message.py). A packet has a header
// and the array. Whatever does not end at once, or as expected, is handed over to Python.
#pragma once
#include <nanobind/nanobind.h>

#include <array>
#include <cstring>
#include <memory>
#include <unordered_map>

#include "../node/python.hpp"
#include "link.hpp"

namespace hpcai::cpu {

// Its methods hold the GIL, and return DONE, NOT_HERE, LINK_FAILED, or STALLED after a hand-over.
class Mailbox {
public:
    // header_of(x): the bytes of an array's header.
    Mailbox(std::array<std::unique_ptr<Link>, 2> lanes, int rank, int size,
            std::size_t inline_bytes, nanobind::object header_of)
        : lanes_(std::move(lanes)),
          rank_(rank),
          size_(size),
          inline_bytes_(inline_bytes),
          header_of_(std::move(header_of)) {}

    int send(nanobind::handle x, nanobind::handle peer, nanobind::handle lane) {
        Message message;
        if (!read(x, peer, lane, false, message)) return NOT_HERE;
        unsigned char* const packet = this->packet();
        std::memcpy(packet, message.header.data(), kHeader);
        std::memcpy(packet + kHeader, message.array.data, message.array.bytes);
        error = message.link->send(0, message.peer, packet, kHeader + message.array.bytes);
        return poll(*message.link, kSendPolls) ? DONE : hand_over(*message.link);
    }

    int receive(nanobind::handle x, nanobind::handle peer, nanobind::handle lane) {
        Message message;
        if (!read(x, peer, lane, true, message)) return NOT_HERE;
        unsigned char* const packet = this->packet();
        error = message.link->receive(0, message.peer, packet, kHeader + inline_bytes_);
        if (!poll(*message.link, kReceivePolls) ||
            std::memcmp(packet, message.header.data(), kHeader))
            return hand_over(*message.link);
        std::memcpy(message.array.data, packet + kHeader, message.array.bytes);
        return DONE;
    }

    int error = 0;  // MPI's code
    // Pairs of a request's handle and its packet, which stays here until Python has taken it over.
    nanobind::list handed_over;

private:
    static constexpr std::size_t kHeader = 64;
    static constexpr std::size_t kMaxHeaders = 256;
    static constexpr int kSendPolls = 20;
    static constexpr int kReceivePolls = 200;
    using Header = std::array<char, kHeader>;

    struct Message {
        PlainArray array;
        Header header;
        Link* link;
        int peer;
    };

    // A Python integer from 0 to below `stop`; else -1.
    static int index_of(nanobind::handle number, int stop) {
        if (!PyLong_CheckExact(number.ptr())) return -1;
        int overflow;
        const long value = PyLong_AsLongAndOverflow(number.ptr(), &overflow);
        return value >= 0 && value < stop ? int(value) : -1;
    }

    bool read(nanobind::handle x, nanobind::handle peer, nanobind::handle lane, bool writes,
              Message& message) {
        message.peer = index_of(peer, size_);
        const int lane_index = index_of(lane, int(lanes_.size()));
        if (message.peer < 0 || message.peer == rank_ || lane_index < 0) return false;
        if (!read_plain_array(x.ptr(), writes, message.array)) return false;
        if (message.array.bytes > inline_bytes_) return false;
        message.link = lanes_[std::size_t(lane_index)].get();
        if (const auto found = headers_.find(message.array.form); found != headers_.end()) {
            message.header = found->second;
            return true;
        }
        const auto text = nanobind::cast<nanobind::bytes>(header_of_(x));
        if (text.size() != kHeader) return false;
        std::memcpy(message.header.data(), text.c_str(), kHeader);
        if (headers_.size() >= kMaxHeaders) headers_.clear();
        headers_[message.array.form] = message.header;
        return true;
    }

    unsigned char* packet() {
        if (!packet_.is_valid()) {
            const auto bytes = Py_ssize_t(kHeader + inline_bytes_);
            packet_ = nanobind::steal(PyByteArray_FromStringAndSize(nullptr, bytes));
            if (!packet_.is_valid()) throw nanobind::python_error();
        }
        return reinterpret_cast<unsigned char*>(PyByteArray_AS_STRING(packet_.ptr()));
    }

    bool poll(Link& link, int polls) {
        bool complete = false;
        while (!error && !complete && polls-- > 0) error = link.test(0, complete);
        return complete && !error;
    }

    // The handle of a complete request is MPI_REQUEST_NULL, which tests as complete.
    int hand_over(const Link& link) {
        handed_over.append(nanobind::make_tuple(link.handle(0), packet_));
        packet_.reset();
        return error ? LINK_FAILED : STALLED;
    }

    const std::array<std::unique_ptr<Link>, 2> lanes_;
    const int rank_, size_;
    const std::size_t inline_bytes_;
    const nanobind::object header_of_;
    std::unordered_map<std::uint64_t, Header> headers_;  // by PlainArray::form
    nanobind::object packet_;
};

}  // namespace hpcai::cpu
