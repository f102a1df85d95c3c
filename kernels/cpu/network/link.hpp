// Links: the ways in which the executor's messages reach ranks of other nodes.
// The executor knows only this interface, so a schedule runs over MPI or over TCP (tcp_link.hpp).
#pragma once
#include <cstddef>
#include <cstdint>
#include <utility>
#include <vector>

#include "../base/clock.hpp"

namespace hpcai::cpu {

constexpr int kMaxInFlight = 64;  // as MAX_IN_FLIGHT of hpcai/comm/algorithms/schedule.py

// Messages between two ranks arrive in order. Each has a slot until it is complete. All methods
// return 0, or an error code. None blocks, since the executor must watch timeouts and signals.
class Link {
public:
    virtual ~Link() = default;
    virtual int send(int slot, int peer, const unsigned char* data, std::size_t bytes) = 0;
    virtual int receive(int slot, int peer, unsigned char* data, std::size_t bytes) = 0;
    // Move all messages as far as that goes without waiting, and tell whether this one is complete.
    virtual int test(int slot, bool& complete) = 0;
    // Leave the core for so long, or until a message can move.
    // MPI has nothing to sleep on, so the default only sleeps.
    virtual void pause(double seconds) { sleep_for(seconds); }
    // Take MPI's request out of a slot, and test such a request. The mailbox (mailbox.hpp) uses
    // them for the program's own messages, which outlive the call that starts them.
    virtual std::uintptr_t handle(int) const { return 0; }
    virtual int test_handle(std::uintptr_t, bool&) { return 0; }
};

// What Python has found out about the MPI library that mpi4py has loaded, and about the
// communicator.
struct MpiBinding {
    std::uintptr_t isend, irecv, test;  // addresses of functions
    std::uintptr_t comm, byte;          // handles
    int tag;
    std::vector<int> members;  // each rank's number in `comm`; empty if that is the rank itself
};

// MPI's point-to-point calls, without mpi.h. A Handle is an int in MPICH's ABI, and a pointer in
// Open MPI's and in MPI 5's. So one build serves whichever MPI mpi4py has loaded.
template <class Handle>
class MpiLink final : public Link {
public:
    explicit MpiLink(MpiBinding binding)
        : isend_(reinterpret_cast<Send>(binding.isend)),
          irecv_(reinterpret_cast<Receive>(binding.irecv)),
          test_(reinterpret_cast<Test>(binding.test)),
          comm_(Handle(binding.comm)),
          byte_(Handle(binding.byte)),
          tag_(binding.tag),
          members_(std::move(binding.members)) {}

    // Schedules cut long arrays into messages, so a count fits MPI's int. One tag serves all, since
    // messages arrive in order.
    int send(int slot, int peer, const unsigned char* data, std::size_t bytes) override {
        return isend_(data, int(bytes), byte_, member(peer), tag_, comm_, &requests_[slot]);
    }
    int receive(int slot, int peer, unsigned char* data, std::size_t bytes) override {
        return irecv_(data, int(bytes), byte_, member(peer), tag_, comm_, &requests_[slot]);
    }
    int test(int slot, bool& complete) override { return test_request(requests_[slot], complete); }
    int test_handle(std::uintptr_t handle, bool& complete) override {
        Handle request = Handle(handle);
        return test_request(request, complete);
    }
    std::uintptr_t handle(int slot) const override { return std::uintptr_t(requests_[slot]); }

private:
    using Send = int (*)(const void*, int, Handle, int, int, Handle, Handle*);
    using Receive = int (*)(void*, int, Handle, int, int, Handle, Handle*);
    using Test = int (*)(Handle*, int*, void*);

    int test_request(Handle& request, bool& complete) const {
        // MPI_STATUS_IGNORE differs between the ABIs; the longest status has 32 bytes
        std::uint64_t status[8];
        int flag = 0;
        const int error = test_(&request, &flag, status);
        complete = flag;
        return error;
    }
    // A group of ranks may send on a larger MPI communicator, where its ranks have other numbers.
    int member(int peer) const { return members_.empty() ? peer : members_[peer]; }

    const Send isend_;
    const Receive irecv_;
    const Test test_;
    const Handle comm_, byte_;
    const int tag_;
    const std::vector<int> members_;
    Handle requests_[kMaxInFlight] = {};
};

}  // namespace hpcai::cpu
