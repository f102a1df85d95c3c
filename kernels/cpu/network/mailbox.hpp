// The fast path of a program's messages (hpcai/comm/calls/message.py). A packet has a header, and
// the array if that is short. Whatever does not end soon, or as expected, is handed over to Python.
#pragma once
#include <nanobind/nanobind.h>
#include <sched.h>

#include <array>
#include <cstring>
#include <memory>
#include <unordered_map>

#include "../fold/copy.hpp"
#include "../node/python.hpp"
#include "executor.hpp"

namespace hpcai::cpu {

// What a mailbox shares with its transfers.
struct Lanes {
    static constexpr int kCount = 2;
    std::array<std::unique_ptr<Link>, 2 * kCount> links;  // for arrays, then for packets
    std::int64_t* in_flight;                              // the transport's count of messages
    nanobind::object counter;                             // keeps that alive
    nanobind::object error_type;                          // mpi4py's exception
};

// The requests of a message that has not ended: of its packet, of its array, or of both.
class Transfer {
public:
    explicit Transfer(std::shared_ptr<Lanes> lanes) : lanes_(std::move(lanes)) {}
    Transfer(Transfer&&) = default;
    // MPI may still use the memory.
    ~Transfer() {
        if (pending_ == 0) return;
        packet.release();
        array.release();
    }

    // Track the request that a link has just started in slot 0.
    void add(const Link& link, int error) {
        requests_[pending_++] = link.handle(0);
        if (error) error_ = error;
    }

    // Whether the message has ended. Testing may copy a long array, so it releases the GIL.
    bool test() {
        if (!array.is_valid()) return settle(poll());
        return settle(without_gil([&] { return poll(); }));
    }

    // The same after a short wait, or at once while another thread computes.
    bool spin() {
        for (int i = 0; i < kPolls && !array.is_valid(); ++i)
            if (poll()) return settle(true);
        return settle(without_gil([&] {
            for (double begin = 0;;) {
                for (int i = 0; i < kPolls; ++i)
                    if (poll()) return true;
                const double polled_at = now();
                if (begin == 0) begin = polled_at;
                if (error_ || is_computing || polled_at - begin > kWaitSeconds) return false;
                if (polled_at - begin > kSpinSeconds) sched_yield();
            }
        }));
    }

    // As mpi4py's Request.Test.
    bool test_or_raise() {
        const bool has_ended = test();
        if (!error_) return has_ended;
        PyErr_SetObject(lanes_->error_type.ptr(), nanobind::int_(error_).ptr());
        throw nanobind::python_error();
    }

    // Give it to Python. Waits in collectives move it from now on.
    nanobind::object hand_over() {
        is_counted_ = true;
        ++*lanes_->in_flight;
        return nanobind::cast(std::move(*this));
    }

    template <class Function>
    static auto without_gil(Function function) -> decltype(function()) {
        PyThreadState* const state = PyEval_SaveThread();
        const auto result = function();
        PyEval_RestoreThread(state);
        return result;
    }

    nanobind::object packet, array;

private:
    static constexpr int kPolls = 50;
    static constexpr double kSpinSeconds = 0.00003;  // after which a wait yields its core
    static constexpr double kWaitSeconds = 0.001;

    bool poll() {
        for (bool complete = true; pending_ && complete && !error_;) {
            error_ = lanes_->links[0]->test_handle(requests_[pending_ - 1], complete);
            pending_ -= complete && !error_;
        }
        return pending_ == 0;
    }

    bool settle(bool has_ended) {
        if (!has_ended) return false;
        *lanes_->in_flight -= std::exchange(is_counted_, false);
        array.reset();
        return true;
    }

    std::shared_ptr<Lanes> lanes_;
    std::uintptr_t requests_[2] = {};
    int pending_ = 0;
    int error_ = 0;  // MPI's code
    bool is_counted_ = false;
};

// Its methods return True if the message has ended, False if they have done nothing, or a Transfer.
class Mailbox {
public:
    // header_of(x): the bytes of an array's header.
    Mailbox(Lanes lanes, int rank, int size, std::size_t inline_bytes, nanobind::object header_of)
        : lanes_(std::make_shared<Lanes>(std::move(lanes))),
          rank_(rank),
          size_(size),
          inline_bytes_(inline_bytes),
          header_of_(std::move(header_of)) {}

    nanobind::object send(nanobind::handle x, nanobind::handle peer, nanobind::handle lane) {
        Message message;
        if (!read(x, peer, lane, false, message)) return nanobind::bool_(false);
        const PlainArray& array = message.array;
        const std::size_t inlined = message.is_short ? array.bytes : 0;
        Transfer transfer(lanes_);
        unsigned char* const packet = lend_packet(transfer);
        std::memcpy(packet, message.header.data(), kHeader);
        copy(packet + kHeader, array.data, inlined);
        transfer.add(*message.packets,
                     message.packets->send(0, message.peer, packet, kHeader + inlined));
        if (!message.is_short) {
            transfer.array = nanobind::borrow(x);
            transfer.add(*message.arrays,
                         message.arrays->send(0, message.peer, array.data, array.bytes));
        }
        if (!transfer.test()) return transfer.hand_over();
        packet_ = std::move(transfer.packet);
        return nanobind::bool_(true);
    }

    // A Transfer with a packet is the receive of the header.
    nanobind::object receive(nanobind::handle x, nanobind::handle peer, nanobind::handle lane) {
        unfinished = nanobind::none();
        Message message;
        if (!read(x, peer, lane, true, message)) return nanobind::bool_(false);
        const PlainArray& array = message.array;
        Transfer transfer(lanes_);
        unsigned char* const packet = lend_packet(transfer);
        transfer.add(*message.packets,
                     message.packets->receive(0, message.peer, packet, kHeader + inline_bytes_));
        if (!transfer.spin() || std::memcmp(packet, message.header.data(), kHeader))
            return unfinished = transfer.hand_over();
        packet_ = std::move(transfer.packet);
        if (message.is_short) {
            copy(array.data, packet + kHeader, array.bytes);
            return nanobind::bool_(true);
        }
        transfer.array = nanobind::borrow(x);
        transfer.add(*message.arrays, Transfer::without_gil([&] {
            return message.arrays->receive(0, message.peer, array.data, array.bytes);
        }));
        if (transfer.spin()) return nanobind::bool_(true);
        return unfinished = transfer.hand_over();
    }

    // The last receive's Transfer, or None. A signal handler's exception drops a returned value.
    nanobind::object unfinished = nanobind::none();

private:
    static constexpr std::size_t kHeader = 64;
    static constexpr std::size_t kMaxHeaders = 256;
    static constexpr std::size_t kMaxBytes = 1 << 30;  // Python refuses longer arrays
    using Header = std::array<char, kHeader>;

    struct Message {
        PlainArray array;
        Header header;
        Link *arrays, *packets;
        int peer;
        bool is_short;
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
        const int lane_index = index_of(lane, Lanes::kCount);
        if (message.peer < 0 || message.peer == rank_ || lane_index < 0) return false;
        if (!read_plain_array(x.ptr(), writes, message.array)) return false;
        if (message.array.bytes > kMaxBytes) return false;
        message.is_short = message.array.bytes <= inline_bytes_;
        message.arrays = lanes_->links[std::size_t(lane_index)].get();
        message.packets = lanes_->links[std::size_t(Lanes::kCount + lane_index)].get();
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

    unsigned char* lend_packet(Transfer& transfer) {
        if (!packet_.is_valid()) {
            const auto bytes = Py_ssize_t(kHeader + inline_bytes_);
            packet_ = nanobind::steal(PyByteArray_FromStringAndSize(nullptr, bytes));
            if (!packet_.is_valid()) throw nanobind::python_error();
        }
        transfer.packet = std::move(packet_);
        return reinterpret_cast<unsigned char*>(PyByteArray_AS_STRING(transfer.packet.ptr()));
    }

    const std::shared_ptr<Lanes> lanes_;
    const int rank_, size_;
    const std::size_t inline_bytes_;
    const nanobind::object header_of_;
    std::unordered_map<std::uint64_t, Header> headers_;  // by PlainArray::form
    nanobind::object packet_;                            // one that no message uses
};

}  // namespace hpcai::cpu
