#include "attach.hpp"

#include <sys/prctl.h>

#include <algorithm>
#include <chrono>
#include <memory>
#include <new>

#include "../fold/copy.hpp"
#include "../base/parallel.hpp"

namespace hpcai::cpu {
namespace {

constexpr std::size_t kPage = 4096;
// bytes that are fetched from one rank for a fold or swap, and from all: they stay in the cache
constexpr std::size_t kLongestPiece = 64 << 10;
constexpr std::size_t kScratch = 512 << 10;
// bytes that are worth a system call
constexpr std::size_t kShortestPiece = 16 << 10;
static_assert(kScratch / Attach::kMaxRanksToFold >= 2 * kShortestPiece, "see next_piece");
// bytes of one system call, which cannot be canceled once it has begun
constexpr std::size_t kMaxCopyBytes = 16 << 20;

// Room for a piece of each rank; null without memory. Its pages are mapped when they are first used.
unsigned char* scratch_of_thread() {
    thread_local const std::unique_ptr<unsigned char[]> scratch(
        new (std::nothrow) unsigned char[kScratch + Attach::kMaxRanksToFold * kPage]);
    return scratch.get();
}

// Share some bytes among the rank's threads. True if each copy(its bytes, copier) is.
// peers: each byte is copied from so many ranks.
template <class Copy>
bool on_threads(Range bytes, const Copy& copy, int peers = 1) {
    const std::size_t count = bytes.second - bytes.first;
    const auto most = int(std::clamp<std::size_t>(count / kShortestPiece, 1, kMaxCopiers));
    const int copiers = std::min(most, parts_for(count, peers));
    std::atomic<bool> copied{true};
    run_parts(copiers, [&](int copier) {
        const auto [from, to] = cut(count, kPage, copiers, copier);
        if (!scratch_of_thread() || !copy({bytes.first + from, bytes.first + to}, copier))
            copied = false;
    });
    return copied;
}

}  // namespace

bool allow_attach(int pid) {
    return prctl(PR_SET_PTRACER, static_cast<unsigned long>(pid), 0ul, 0ul, 0ul) == 0;
}

Attach::Attach(int rank, int size, Slot* slots, const Barrier& barrier)
    : rank_(rank),
      size_(size),
      slots_(slots),
      barrier_(barrier),
      piece_bytes_(size > kMaxRanksToFold
                       ? kLongestPiece
                       : std::min(kLongestPiece, kScratch / size / kPage * kPage)) {
    const auto ticks = std::uint64_t(std::chrono::steady_clock::now().time_since_epoch().count());
    probe_ = reinterpret_cast<std::uintptr_t>(this) * 0x9e3779b97f4a7c15u ^ ticks;
    slots_[rank_].probe = probe_;
    slots_[rank_].probe_address = reinterpret_cast<std::uintptr_t>(&probe_);
}

// The value proves that a process id means the same process here. A rank writes only its own word:
// seccomp filters may deny just writes, whatever the process.
bool Attach::probe() {
    std::uint64_t value = 0;
    for (int r = 0; r < size_; ++r)
        if (!copy_piece(READ, r, slots_[r].probe_address, &value, sizeof value) ||
            value != slots_[r].probe)
            return false;
    return copy_piece(WRITE, rank_, reinterpret_cast<std::uintptr_t>(&value), &probe_,
                      sizeof value);
}

bool Attach::run(const Work& work, int announcement) {
    announcement_ = announcement;
    if (work.reduces()) {
        const auto fold = [&](Range bytes, int copier) { return reduce(work, bytes, copier); };
        return on_threads(work.part(rank_), fold, std::max(1, size_ - 1));
    }
    work.keep(work.kind == ALLTOALL ? work.part(rank_) : work.sent_by(rank_));
    if (work.windows) return gather_windows(work);
    // The root of a broadcast writes these bytes, while the others fetch the rest. With a target of
    // its own to fill, it is as busy as they are.
    const Range pushed = is_in_place(work.root) ? work.part(work.root) : Range{};
    bool copied = true;
    for (int step = 1; step < size_ && copied; ++step) {
        const int r = work.peer(step);
        if (work.kind == ALLTOALL)
            copied = exchange_rows(work, r);
        else if (work.kind == ALLGATHER)
            copied = copy_range(READ, r, work.part(r), work);
        else if (rank_ == work.root)
            copied = copy_range(WRITE, r, pushed, work);
        else if (r == work.root)
            copied = copy_range(READ, r, {0, pushed.first}, work) &&
                     copy_range(READ, r, {pushed.second, work.bytes()}, work);
    }
    return copied;
}

bool Attach::run(const Fetch& fetch, int announcement) {
    announcement_ = announcement;
    for (const Piece& piece : fetch) {
        const auto bytes = std::size_t(piece.nbytes);
        const int r = int(piece.rank);
        if (r == rank_)
            copy(fetch.target(piece), fetch.offer + piece.offset, bytes);
        else if (!copy_long(READ, r, announced(r).source + piece.offset, fetch.target(piece),
                            bytes))
            return false;
    }
    return true;
}

void Attach::ask_for_deliveries(const Fetch& fetch) {
    for (const Piece& piece : fetch) {
        Delivery& delivery = slots_[piece.rank].delivery;
        delivery.opening = barrier_.epoch() + 1;
        delivery.reader = rank_;
        delivery.address = reinterpret_cast<std::uintptr_t>(fetch.target(piece));
    }
}

bool Attach::deliver(const Fetch& fetch) {
    const Delivery& delivery = slots_[rank_].delivery;
    if (delivery.opening != barrier_.epoch()) return false;  // an earlier call's array may be freed
    const int reader = delivery.reader;
    const std::uint64_t address = delivery.address;
    if (reader != rank_) return copy_long(WRITE, reader, address, fetch.offer, fetch.offer_bytes);
    copy_past_cache(reinterpret_cast<void*>(address), fetch.offer, fetch.offer_bytes);
    return true;
}

// Fetch each piece of the range from all ranks, fold it, and write it back to all.
bool Attach::reduce(const Work& work, Range range, int copier) {
    const void* pieces[kMaxRanksToFold];
    const auto [first, last] = range;
    for (std::size_t at = first, bytes; at < last; at += bytes) {
        bytes = next_piece(last - at);
        pieces[rank_] = work.input(at);
        for (int step = 1; step < size_; ++step) {
            const int r = work.peer(step);
            const std::uint64_t theirs = announced(r).source + at;
            pieces[r] = scratch_for(r, theirs);
            if (!copy_piece(READ, r, theirs, pieces[r], bytes, copier)) return false;
        }
        void* result = work.result(at);
        work.fold(&result, 1, pieces, {0, bytes / work.itemsize});
        for (int step = 1; step < size_ && work.kind == ALLREDUCE; ++step) {
            const int r = work.peer(step);
            if (!copy_piece(WRITE, r, announced(r).target + at, result, bytes, copier))
                return false;
        }
    }
    return true;
}

// One window may be too short for the rank's threads, so they share all windows.
bool Attach::gather_windows(const Work& work) {
    return on_threads(work.foreign(), [&](Range range, int copier) {
        bool copied = true;
        for (auto [at, end] = range; at < end; at += kMaxCopyBytes)
            work.for_each_run({at, std::min(at + kMaxCopyBytes, end)}, [&](const Run& run) {
                const std::uint64_t theirs = announced(run.owner).source + run.offset;
                copied &=
                    copy_piece(READ, run.owner, theirs, work.result(run.offset), run.bytes, copier);
            });
        return copied;
    });
}

// A row can be fetched only while its sender does not overwrite it. So a rank that works in place
// makes both swap.
bool Attach::exchange_rows(const Work& work, int other) {
    if (is_in_place(rank_) || is_in_place(other))
        return on_threads(work.half_row(other), [&](Range bytes, int copier) {
            return swap_rows(work, other, bytes, copier);
        });
    const auto [from, to] = work.part(other);
    const std::uint64_t theirs = announced(other).source + work.part(rank_).first;
    return copy_long(READ, other, theirs, work.result(from), to - from);
}

bool Attach::swap_rows(const Work& work, int other, Range range, int copier) {
    const auto [from, to] = range;
    for (std::size_t at = from, bytes; at < to; at += bytes) {
        bytes = next_piece(to - at);
        const Announcement& peer = announced(other);
        const std::size_t theirs = work.part(rank_).first + at;
        const std::size_t mine = work.part(other).first + at;
        unsigned char* fetched = scratch_for(0, peer.source + theirs);
        if (!copy_piece(READ, other, peer.source + theirs, fetched, bytes, copier) ||
            !copy_piece(WRITE, other, peer.target + theirs, work.input(mine), bytes, copier))
            return false;
        copy(work.result(mine), fetched, bytes);
    }
    return true;
}

// The bytes of the next piece. It leaves no rest that is too short for a system call.
std::size_t Attach::next_piece(std::size_t rest) const {
    if (rest <= piece_bytes_) return rest;
    return std::min(piece_bytes_, (rest - kShortestPiece) / kPage * kPage);
}

// Linux copies fastest between addresses with the same alignment but different page offsets (see
// copy.cpp).
unsigned char* Attach::scratch_for(int index, std::uint64_t source) const {
    unsigned char* begin = scratch_of_thread() + index * (piece_bytes_ + kPage);
    return begin + (source + kPage / 2 - reinterpret_cast<std::uintptr_t>(begin)) % kPage;
}

// Copy from another rank's source to the same bytes of this rank's target, or the other way.
bool Attach::copy_range(Direction direction, int other, Range bytes, const Work& work) {
    const auto [from, to] = bytes;
    if (direction == READ)
        return copy_long(READ, other, announced(other).source + from, work.result(from), to - from);
    return copy_long(WRITE, other, announced(other).target + from, work.input(from), to - from);
}

bool Attach::copy_long(Direction direction, int other, std::uint64_t remote,
                       const unsigned char* local, std::size_t bytes) {
    return on_threads({0, bytes}, [&](Range range, int copier) {
        for (auto [at, end] = range; at < end; at += kMaxCopyBytes)
            if (!copy_piece(direction, other, remote + at, local + at,
                            std::min(kMaxCopyBytes, end - at), copier))
                return false;
        return true;
    });
}

// This rank writes the length and then checks who has left; a rank leaves and then zeroes the
// length. Linux reads the length when the system call begins, and stops a process only outside of
// this call.
bool Attach::copy_piece(Direction direction, int other, std::uint64_t remote, const void* local,
                        std::size_t bytes, int copier) {
    iovec here{const_cast<void*>(local), bytes};  // one type for both directions
    iovec& there = slots_[rank_].remote[copier];
    there.iov_base = reinterpret_cast<void*>(remote);
    __atomic_store_n(&there.iov_len, bytes, __ATOMIC_SEQ_CST);
    if (barrier_.anyone_left()) return false;
    const auto transfer = direction == READ ? process_vm_readv : process_vm_writev;
    return transfer(pid_t(slots_[other].pid), &here, 1, &there, 1, 0) == ssize_t(bytes);
}

void Attach::cancel_copies() {
    for (int r = 0; r < size_; ++r)
        for (iovec& remote : slots_[r].remote)
            __atomic_store_n(&remote.iov_len, 0, __ATOMIC_SEQ_CST);
}

}  // namespace hpcai::cpu
