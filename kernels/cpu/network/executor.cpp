// Runs the steps of hpcai/comm/algorithms/schedule.py. The *opening* is the steps up to the
// *check*, in which ranks compare the *digest*, a hash of their call. A *leader* is a node's first
// rank. Messages travel over a *link*: MPI, or after the check hpcai's own TCP *connections*.
#include "executor.hpp"

#include <sched.h>
#include <sys/mman.h>

#include <algorithm>
#include <cstring>
#include <new>

#include "../base/clock.hpp"
#include "../fold/copy.hpp"
#include "../base/float_mode.hpp"
#include "../codecs/wire.hpp"

namespace hpcai::cpu {
namespace {

constexpr std::size_t kHugePage = 2 << 20;
constexpr std::size_t kSmallScratch = 264 << 10;  // the opening's inbox has 256 KiB

// Seconds for which a wait yields its core before it sleeps, and then sleeps between polls.
constexpr double kYieldSeconds = 0.001;
constexpr double kNap = 0.0001;
constexpr double kOverlapNap = 0.0004;  // the longest sleep while another thread computes
// On a slow link that sleep is longer, since each poll interrupts the computation. Meanwhile at
// most so many bytes arrive, which a socket's buffer holds.
constexpr double kBytesPerNap = 256 << 10;
constexpr double kSlowLinkNap = 0.002;
constexpr int kPollsPerNap = 16;  // since a poll of MPI may move only one packet
// between two polls for the headers of the program's own messages
constexpr double kProgress = 0.00005;
// A wait on the connections lets MPI move its messages after so long, and then ever more rarely:
// the opening's last send may be complete here and still lie in the library.
constexpr double kFirstMpiPause = 0.0005;
constexpr double kLongestMpiPause = 0.01;
// A thread that counts as computing may be waiting, as for a future of PyTorch, and MPI sends only
// while it is polled. So a core that nobody took is not offered again for so long.
constexpr double kKeepCoreSeconds = 0.002;

// Sleep, and return whether the other threads of this process made use of that.
// The caller stops sleeping if they did not; see kKeepCoreSeconds.
bool lend_core(double seconds) {
    const auto others_s = [] {
        return now(CLOCK_PROCESS_CPUTIME_ID) - now(CLOCK_THREAD_CPUTIME_ID);
    };
    const double before = others_s();
    sleep_for(seconds);
    return others_s() - before > seconds / 4;
}

}  // namespace

// With more ranks than cores a wait spins only briefly, since its peer may need this core.
Executor::Executor(std::unique_ptr<Link> link, Node* node, bool crowded, bool has_spare_core)
    : messages_(std::move(link)),
      link_(messages_.get()),
      node_(node),
      spins_(crowded ? 20 : 1000),
      has_spare_core_(has_spare_core) {}

// After a failure MPI or another rank may still write into the scratch.
Executor::~Executor() {
    if (mapping_ && failure_ == DONE) munmap(mapping_, mapping_bytes_);
}

// Pages that no call touches, such as most of the opening's inbox, take no memory. A leader that
// sends more than a few pages takes huge ones, since MPI pins or registers each page of a long
// message.
void Executor::reserve(std::size_t scratch_bytes) {
    // After a failure the old scratch must stay mapped, as in the destructor.
    if (scratch_bytes <= scratch_bytes_ || failure_ != DONE) return;
    const bool is_huge = scratch_bytes > kSmallScratch && (!node_ || node_->rank == 0);
    const std::size_t page = is_huge ? kHugePage : kLine;
    // A line more, since `run` shifts the scratch; and a page more, to align its start.
    const std::size_t usable = (scratch_bytes + kLine + page - 1) / page * page;
    void* memory =
        mmap(nullptr, usable + page, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (memory == MAP_FAILED) throw std::bad_alloc();
    if (mapping_) munmap(mapping_, mapping_bytes_);
    mapping_ = static_cast<unsigned char*>(memory);
    mapping_bytes_ = usable + page;
    scratch_ = mapping_ + -reinterpret_cast<std::uintptr_t>(memory) % page;
    scratch_bytes_ = usable - kLine;
    if (is_huge) madvise(scratch_, usable, MADV_HUGEPAGE);
}

Status Executor::run(const Routine& routine, std::uint64_t call_digest, unsigned char** buffers,
                     std::uint32_t key) {
    // A wait runs signal handlers, which may call the communicator again.
    if (in_call_ || (node_ && node_->in_call())) return NESTED;
    // Messages of the failed call may still arrive, and would be taken for this call's.
    if (failure_ != DONE) return ABANDONED;
    // The program may flush subnormal numbers, but all ranks must get the same bytes.
    const DefaultFloatMode mode;
    in_call_ = true;
    buffers_ = buffers;
    // Copies are fastest between equal alignments. A bucket may have no residual.
    const unsigned char* const array = buffers[0] ? buffers[0] : buffers[2];
    buffers_[1] = scratch_ + reinterpret_cast<std::uintptr_t>(array) % kLine / 16 * 16;
    key_ = key;
    digest() = call_digest;
    node_key_[0] = std::int64_t(call_digest);
    is_checked_ = node_differs_ = false;
    signals_due_ = 0;
    Status status = DONE;
    for (const Step& step : routine.steps) {
        status = run_step(routine, step);
        if (status != DONE) break;
    }
    // All ranks leave a mismatch together, with no message in flight, so later calls can work.
    // After a failure `link_` stays, so that the error can name the link.
    if (status != DONE && status != MISMATCH) {
        failure_ = status;
        must_keep_array |= in_flight_ && is_checked_;
    } else {
        link_ = messages_.get();
    }
    in_call_ = false;
    return status;
}

// The builder has put a WAIT before each step that needs a message, so no other step checks that.
inline Status Executor::run_step(const Routine& routine, const Step& step) {
    unsigned char* const place = at(step.place);
    const auto bytes = std::size_t(step.nbytes);
    const int slot = int(step.slot);
    switch (Action(step.action)) {
        case SEND: return send(slot, int(step.peer), place, bytes);
        case RECEIVE: return receive(slot, int(step.peer), place, bytes);
        case WAIT: return wait(slot);
        case ENCODE:
        case DECODE: code(routine, step); return DONE;
        case ON_NODE: return on_node(routine, step);
        case FETCH: return fetch(routine, step);
        case FOLD: {
            void* const out = place;
            const void* const operands[] = {at(step.left), at(step.right)};
            fold_ranks(routine.fold_type, routine.op, &out, 1, operands, 2, step.divisor, 0,
                       bytes / itemsize_of(routine.fold_type));
            return DONE;
        }
        case COPY: copy_past_cache(place, at(step.left), bytes); return DONE;
        case WIDEN: cast(F32, routine.array_type, place, at(step.left), bytes / 4); return DONE;
        case NARROW: cast(routine.array_type, F32, place, at(step.left), bytes / 2); return DONE;
        case COMPARE:
            // The call goes on, so that the 0 reaches all other nodes before the check.
            if (std::memcmp(place, &digest(), sizeof digest())) digest() = 0;
            return DONE;
        case CHECK: return check(routine);
        case PACK: pack(routine, routine.rules[std::size_t(step.slot)]); return DONE;
    }
    return DONE;
}

Status Executor::send(int slot, int peer, const unsigned char* data, std::size_t bytes) {
    incoming_bytes_[slot] = 0;
    return started(slot, link_->send(slot, peer, data, bytes));
}

Status Executor::receive(int slot, int peer, unsigned char* data, std::size_t bytes) {
    incoming_bytes_[slot] = bytes;
    return started(slot, link_->receive(slot, peer, data, bytes));
}

Status Executor::await(int slot) { return wait(slot); }

// A barrier of the node's ranks.
Status Executor::meet() {
    node_key_[VALID] = -1;  // as in no call, so that a rank that has left the list is noticed
    return with_node({AGREE, BYTES, SUM, 1, 0, node_->rank, node_->size, 0, 1, node_->size});
}

// The residual is the first buffer. Coding is timed here, since it is interleaved with transfers.
void Executor::code(const Routine& routine, const Step& step) {
    const double begin = now();
    const std::int64_t* const table = routine.tables.data() + step.slot;
    float* const x = reinterpret_cast<float*>(at(step.place));
    if (step.action == ENCODE)
        encode_wire(int(step.kind), table, buffers_[1], x, reinterpret_cast<float*>(buffers_[0]),
                    at(step.left), key_);
    else
        decode_wire(int(step.kind), table, buffers_[1], x, long(step.divisor));
    coding_s += now() - begin;
}

// Like Pack.copies in hpcai/comm/algorithms/schedule.py.
// The rule is expanded only here, since a step for each rank would make plans grow with the job.
void Executor::pack(const Routine& routine, const PackRule& rule) {
    for (std::int64_t i = 0; i < rule.chunks; ++i) {
        const std::int64_t chunk = rule.first_chunk + i * rule.chunk_step;
        std::int64_t start = rule.elements * chunk / rule.parts + rule.offset;
        const std::int64_t stop =
            std::min(start + rule.length, rule.elements * (chunk + 1) / rule.parts);
        std::int64_t position = (rule.first_slot + i) * rule.length;
        while (start < stop) {
            const std::int64_t cell = position / rule.cell_length;
            const std::int64_t in_cell = position % rule.cell_length;
            const std::int64_t length = std::min(stop - start, rule.cell_length - in_cell);
            unsigned char* const piece = at(rule.array) + start * rule.itemsize;
            unsigned char* const packed =
                at(rule.slots) + (cell * rule.pitch + in_cell) * rule.slot_itemsize;
            if (rule.slot_itemsize == rule.itemsize) {
                unsigned char* const target = rule.unpacks ? piece : packed;
                const unsigned char* const source = rule.unpacks ? packed : piece;
                copy(target, source, std::size_t(length * rule.itemsize));
            } else if (rule.unpacks) {
                cast(routine.array_type, F32, piece, packed, std::size_t(length));
            } else {
                cast(F32, routine.array_type, packed, piece, std::size_t(length));
            }
            start += length;
            position += length;
        }
    }
}

// No message is in flight here. A rank on no rail has no connections, and no more messages.
// The connections carry no headers, so they serve only once both ends are known to make one call.
inline Status Executor::check(const Routine& routine) {
    is_checked_ = true;
    if (!digest()) return MISMATCH;
    if (routine.link != LinkKind::MESSAGES && connections) {
        connections->set_zero_copy(routine.link == LinkKind::ZERO_COPY);
        link_ = connections.get();
    }
    return DONE;
}

Status Executor::on_node(const Routine& routine, const Step& step) {
    // After a mismatch the node's ranks have different steps, and must not meet again.
    if (node_differs_) return DONE;
    const auto itemsize = std::size_t(step.itemsize);
    Work work{Kind(step.kind), BYTES,           routine.op,  long(step.divisor),
              int(step.peer),  node_->rank,     node_->size, std::size_t(step.nbytes) / itemsize,
              itemsize,        int(step.owners)};
    if (work.reduces()) work.type = routine.fold_type;
    if (step.right >= 0) work.owner_ranks = routine.tables.data() + step.right;
    if (step.windows >= 0) work.windows = routine.tables.data() + step.windows;
    work.lag = int(step.lag);
    if (step.slot)
        work.set_buffers(at(step.left), at(step.place));
    else
        work.set_buffers(at(step.place));
    return with_node(work);
}

inline Status Executor::with_node(const Work& work) {
    const double waited_before = node_->barrier.waited_s.load(std::memory_order_relaxed);
    // MPI moves messages only while it is polled. Without this, two rails could wait for each
    // other.
    if (in_flight_) node_->barrier.advance = [this] { advance(); };
    // Sleep at the barrier: with yields, a computation beside these steps took up to a third
    // longer.
    node_->barrier.shares_core = work.windows && yields_core();
    const Status status = ended_on_node(node_->collective(work, node_key_), waited_before);
    node_->barrier.advance = nullptr;
    node_->barrier.shares_core = false;
    return status == DONE && link_error ? LINK_FAILED : status;
}

// A test of one incomplete message moves all. The later wait for a complete one returns at once.
void Executor::advance() {
    for (bool complete = true; complete && in_flight_ && !link_error;)
        poll(__builtin_ctzll(in_flight_), complete);
}

// Unlike `on_node` it moves no messages, since the builder has ended them all before a fetch.
Status Executor::fetch(const Routine& routine, const Step& step) {
    if (node_differs_) return DONE;
    const Fetch work{
        at(step.place), std::size_t(step.nbytes),          std::size_t(step.right),  step.kind != 0,
        step.peer != 0, routine.pieces.data() + step.slot, std::size_t(step.owners), buffers_};
    const double waited_before = node_->barrier.waited_s.load(std::memory_order_relaxed);
    return ended_on_node(node_->fetch(work, node_key_), waited_before);
}

inline Status Executor::ended_on_node(Status status, double waited_before) {
    count_wait(node_->barrier.waited_s.load(std::memory_order_relaxed) - waited_before);
    // The other nodes still wait for this node's digest. So the opening goes on, and sends them 0.
    if (status == MISMATCH && !is_checked_) {
        node_differs_ = true;
        digest() = 0;
        return DONE;
    }
    failed_on_node = status != DONE;
    must_keep_array |= std::exchange(node_->must_keep_array, false);
    return status;
}

// The slot counts as in flight even after an error, since the link may already have the address.
inline Status Executor::started(int slot, int error) {
    in_flight_ |= std::uint64_t(1) << slot;
    link_error = error;
    return error ? LINK_FAILED : DONE;
}

// The error's code is kept for Python, which makes the message; a step returns only a status.
inline Status Executor::poll(int slot, bool& complete) {
    if (slot == kOtherWork) {
        advance();  // or the peers of this rank's messages would wait for that work too
        return link_error ? LINK_FAILED : poll_other_work(complete);
    }
    link_error = link_->test(slot, complete);
    if (link_error) return LINK_FAILED;
    in_flight_ &= ~(std::uint64_t(complete) << slot);
    return DONE;
}

// Spin first, without reading the clock, since most waits are short. Beside a thread that computes
// on the same core, spinning would only take its time.
inline Status Executor::wait(int slot) {
    bool complete = false;
    for (int spins = yields_core() ? 1 : spins_; spins > 0; --spins)
        if (const Status status = poll(slot, complete); status != DONE || complete) return status;
    double begin = now();
    const Status status = wait_long(slot, begin);
    waiting_since.store(0, std::memory_order_relaxed);
    count_wait(now() - begin);
    return status;
}

// Only waits in the opening show that another rank is late. Later ones are for transfers, and would
// name innocent ranks as stragglers.
void Executor::count_wait(double seconds) {
    if (!is_checked_)
        waited_s.store(waited_s.load(std::memory_order_relaxed) + seconds,
                       std::memory_order_relaxed);
}

// The time for which the link stays busy without a poll; 0 if that is unknown.
// Before the check the lengths of receives are only upper bounds. A quarter of the expected bytes
// lets the rank wake well before they have all arrived.
double Executor::transfer_nap() const {
    if (!is_checked_) return 0;
    double bytes = 0;
    for (std::uint64_t slots = in_flight_; slots; slots &= slots - 1)
        bytes += double(incoming_bytes_[__builtin_ctzll(slots)]);
    return std::min(kSlowLinkNap, std::min(bytes / 4, kBytesPerNap) * link_byte_s);
}

// Yield the core, then sleep. `begin` moves on by the time for which the job was suspended.
Status Executor::wait_long(int slot, double& begin) {
    if (!signals_due_) signals_due_ = begin + kSignalInterval;
    // Naps begin short and double, so that a message that is almost there is not delayed.
    double overlap_nap = kOverlapNap / 16;
    unsigned polls = 0;
    double progress_due = begin;
    double mpi_pause = kFirstMpiPause;
    double mpi_due = begin + mpi_pause;
    for (double polled_at = begin;;) {
        bool complete = false;
        if (const Status status = poll(slot, complete); status != DONE || complete) return status;
        const double before = std::exchange(polled_at, now());
        if (polled_at - before > kMaxCountedPause) begin += polled_at - before - kMaxCountedPause;
        waiting_since.store(begin, std::memory_order_relaxed);
        if (polled_at - begin > timeout_s) return STALLED;

        // A peer may come to this call only after its send to this rank has ended. `on_wait` takes
        // the GIL, so it is called only when something is due.
        const bool expects_headers =
            polled_at >= progress_due && __atomic_load_n(expected, __ATOMIC_RELAXED) > 0;
        const bool moves_mpi = is_on_connections() && polled_at >= mpi_due;
        if (moves_mpi) {
            mpi_pause = std::min(2 * mpi_pause, kLongestMpiPause);
            mpi_due = polled_at + mpi_pause;
        }
        if (expects_headers || moves_mpi || polled_at >= signals_due_) {
            if (!on_wait(expects_headers || moves_mpi)) return INTERRUPTED;
            signals_due_ = polled_at + kSignalInterval;
            progress_due = polled_at + kProgress;
        }
        if (yields_core() && polled_at >= keeps_core_until_) {
            const double nap = std::max(overlap_nap, transfer_nap());
            if (nap > overlap_nap && ++polls % kPollsPerNap) continue;
            if (!lend_core(nap)) keeps_core_until_ = polled_at + nap + kKeepCoreSeconds;
            overlap_nap = std::min(2 * overlap_nap, kOverlapNap);
        } else if (polled_at - begin < kYieldSeconds) {
            sched_yield();
        } else {
            link_->pause(kNap);
        }
    }
}

}  // namespace hpcai::cpu
