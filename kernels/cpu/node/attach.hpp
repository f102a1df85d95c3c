// Collectives on private arrays by Linux's cross-memory attach: system calls copy from and to the
// other ranks' memory. Nothing is copied twice, and an element is always folded by the same core,
// whose cache may still hold it in the next call.
#pragma once
#include "barrier.hpp"

namespace hpcai::cpu {

// Where Yama restricts cross-memory attach: allow it to the process `pid` and its descendants.
// False if there is no Yama.
bool allow_attach(int pid);

class Attach {
public:
    Attach(int rank, int size, Slot* slots, const Barrier& barrier);

    // Up to so many ranks reduce and broadcast by attach. With more, the pieces of a fold would not
    // fit the cache, and too many readers would wait for the root's page tables.
    static constexpr int kMaxRanksToFold = 16;

    // Whether this rank may read and write all ranks' memory. All ranks must have been constructed.
    bool probe();
    // Do this rank's part of the work, in the arrays of the announcements with this index. False if
    // a copy was denied or canceled.
    bool run(const Work& work, int announcement);
    bool run(const Fetch& fetch, int announcement);
    // A fetch with one reader: it asks before the opening barrier, and all deliver after it.
    void ask_for_deliveries(const Fetch& fetch);
    bool deliver(const Fetch& fetch);
    // After this rank has left: empty the copies that other ranks have prepared, so that a rank
    // that is frozen before its system call copies nothing when it thaws.
    void cancel_copies();

private:
    enum Direction { READ, WRITE };

    // `copier` numbers the threads that share a call.
    bool reduce(const Work& work, Range range, int copier);
    bool gather_windows(const Work& work);
    bool exchange_rows(const Work& work, int other);
    bool swap_rows(const Work& work, int other, Range range, int copier);
    std::size_t next_piece(std::size_t rest) const;
    unsigned char* scratch_for(int index, std::uint64_t source) const;
    bool copy_range(Direction direction, int other, Range bytes, const Work& work);
    bool copy_long(Direction direction, int other, std::uint64_t remote, const unsigned char* local,
                   std::size_t bytes);
    bool copy_piece(Direction direction, int other, std::uint64_t remote, const void* local,
                    std::size_t bytes, int copier = 0);
    const Announcement& announced(int rank) const {
        return slots_[rank].announcements[announcement_];
    }
    bool is_in_place(int rank) const { return announced(rank).source == announced(rank).target; }

    const int rank_, size_;
    Slot* const slots_;
    const Barrier& barrier_;
    const std::size_t piece_bytes_;  // that are fetched from a rank for a fold or a swap
    int announcement_ = 0;
    std::uint64_t probe_;
};

}  // namespace hpcai::cpu
