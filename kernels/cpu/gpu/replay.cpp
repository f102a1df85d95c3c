// An action is its kind, the number of its operands, and two words for each operand: the index of a
// value, and a constant that is added to that value. So one list serves any arrays and streams.
#include "replay.hpp"

#include <nanobind/stl/array.h>
#include <nanobind/stl/vector.h>

#include <algorithm>

#include "../network/executor.hpp"
#include "../network/python.hpp"
#include "../node/python.hpp"

namespace nb = nanobind;

namespace hpcai::cpu::gpu {
namespace {

using Word = std::uint64_t;  // also for CUDA's and NCCL's handles and addresses
using Words = std::vector<Word>;

constexpr int kNotReady = 600;  // CUDA_ERROR_NOT_READY
constexpr int kNcclByte = 0;    // ncclInt8

// Call the C function at an address. The arguments must have the types of its parameters.
template <class... Arguments>
int call(Word function, Arguments... arguments) {
    return reinterpret_cast<int (*)(Arguments...)>(function)(arguments...);
}

// The addresses of CUDA's functions, as DRIVER_FUNCTIONS of hpcai/comm/gpu/executor.py lists them.
struct Driver {
    Word launch, copy, fill, record, wait, query, push_context, pop_context;
};

// Makes a GPU's context current for its lifetime. The thread may be new, or work on another GPU.
struct CurrentContext {
    CurrentContext(const Driver& driver, Word context)
        : pop(driver.pop_context), error(call(driver.push_context, context)) {}
    ~CurrentContext() {
        if (Word popped; !error) call(pop, &popped);
    }
    const Word pop;
    const int error;
};

// Finds a call's arrays in the node's symmetric blocks, and tells whether they lie alike on all ranks.
class Locator {
public:
    using Block = std::array<Word, 4>;  // this rank's address, bytes, number, the table of bases

    // board: two rows of shared memory, with a word for each rank; 0 without peers.
    Locator(Word board, int rank, int size)
        : board_(reinterpret_cast<Word*>(board)), rank_(rank), size_(size) {}

    // Call it before the ranks compare their calls, which is also their barrier for the board.
    void publish(const Words& addresses) {
        arrays.clear();
        std::int64_t key[kKey] = {};
        for (const Word address : addresses) {
            const auto holds = [address](const Block& b) { return address - b[0] < b[1]; };
            const auto found = std::find_if(blocks.begin(), blocks.end(), holds);
            const auto [start, bytes, number, bases] =
                found == blocks.end() ? Block{address} : *found;
            arrays.insert(arrays.end(), {address, bases, address - start});
            key[1] = std::int64_t(number);
            key[2] = std::int64_t(address - start);
            key[0] = std::int64_t(digest_of(key));
        }
        if (board_) board_[turn_ * size_ + rank_] = Word(key[0]);
    }

    // Return a byte for each array (see kAlignment). Call it once, if the ranks' calls agree.
    nb::bytes placement() {
        const Word* const row = board_ + turn_ * size_;
        const bool lie_alike = board_ && std::count(row, row + size_, row[0]) == size_;
        // No meeting need follow, so a rank may publish again before all have read this row.
        turn_ = board_ && !turn_;
        std::string codes;
        for (std::size_t i = 0; i < arrays.size(); i += kArrayValues)
            codes += char(arrays[i] % kAlignment + (lie_alike && arrays[i + 1] ? kAlignment : 0));
        return nb::bytes(codes.data(), codes.size());
    }

    std::vector<Block> blocks;
    Words arrays;  // kArrayValues for each

private:
    Word* const board_;
    const int rank_, size_;
    int turn_ = 0;
};

// Messages, meetings and waits are those of the CPU's executor, with its timeouts and signals.
class Replayer final : public Executor {
public:
    using Executor::Executor;

    // values: as Value lists them. Raises what a signal handler or a callback has raised.
    int replay(const nb::bytes& list, const nb::list& callbacks,
               const std::array<Word, ARRAY_TABLE>& values, const Locator& locator) {
        values_.assign(values.begin(), values.end());
        values_.push_back(Word(locator.arrays.data()));
        values_.insert(values_.end(), locator.arrays.begin(), locator.arrays.end());
        const auto* word = reinterpret_cast<const Word*>(list.c_str());
        const Word* const end = word + list.size() / sizeof(Word);
        const CurrentContext current(driver, context);
        Status status = of_cuda(current.error);
        {
            const nb::gil_scoped_release unlocked;
            begin_compared();
            while (status == DONE && word < end) {
                const auto kind = ActionKind(*word++);
                operands_.resize(*word++);
                for (Word& operand : operands_) {
                    operand = values_[word[0]] + word[1];
                    word += 2;
                }
                status = run(kind, callbacks);
            }
            end_compared(status);
        }
        if (status == INTERRUPTED) throw nb::python_error();
        return status;
    }

    Driver driver{};
    Word context = 0;
    // Why a replay has ended with LINK_FAILED, if not by MPI; and whether STALLED was for the GPU.
    int cuda_error = 0, nccl_error = 0;
    Word awaited_event = 0;

private:
    Status run(ActionKind kind, const nb::list& callbacks) {
        const Word* const x = operands_.data();
        const Word stream = values_[STREAM];
        const auto bytes_at = [](Word address) {
            return reinterpret_cast<unsigned char*>(address);
        };
        switch (kind) {
            case LAUNCH: return launch(stream);
            case COPY: return of_cuda(call(driver.copy, x[0], x[1], x[2], x[3]));
            case FILL: return of_cuda(call(driver.fill, x[0], std::uint8_t(x[1]), x[2], x[3]));
            case RECORD: return of_cuda(call(driver.record, x[0], x[1]));
            case STREAM_WAIT: return of_cuda(call(driver.wait, x[1], x[0], 0u));
            case HOST_WAIT: awaited_event = x[0]; return await(kOtherWork);
            case MEET: return meet();
            case SEND: return send(int(x[0]), int(x[1]), bytes_at(x[2]), x[3]);
            case RECEIVE: return receive(int(x[0]), int(x[1]), bytes_at(x[2]), x[3]);
            case MESSAGE_WAIT: return await(int(x[0]));
            case NCCL_REDUCE:
                return of_nccl(call(x[0], x[2], x[3], x[4], int(x[5]), int(x[6]), x[1], stream));
            case NCCL_ALLGATHER:
                return of_nccl(call(x[0], x[2], x[3], x[4], kNcclByte, x[1], stream));
            case NCCL_GROUP: return nccl_group();
            case CALLBACK: return call_back(callbacks);
        }
        return DONE;
    }

    // The driver copies each argument by its parameter's size. All are integers or addresses, and
    // the processor is little-endian, so a word serves for each.
    Status launch(Word stream) {
        Word* const x = operands_.data();
        arguments_.clear();
        for (std::size_t i = 3; i < operands_.size(); ++i) arguments_.push_back(x + i);
        arguments_.push_back(nullptr);
        return of_cuda(call(driver.launch, x[0], unsigned(x[1]), 1u, 1u, unsigned(x[2]), 1u, 1u, 0u,
                            stream, arguments_.data(), Word(0)));
    }

    // The group ends also after an error, or this thread's later calls of NCCL would join it.
    Status nccl_group() {
        const Word* const x = operands_.data();
        int error = call(x[0]);
        for (std::size_t i = 4; i < operands_.size() && !error; i += 4)
            error = call(x[i], x[i + 1], x[i + 2], kNcclByte, int(x[i + 3]), x[2], x[3]);
        const int error_of_end = call(x[1]);
        return of_nccl(error ? error : error_of_end);
    }

    // A callback returns None, or the status of a collective in the node's shared memory.
    Status call_back(const nb::list& callbacks) {
        const nb::gil_scoped_acquire locked;
        try {
            nb::list arguments;
            for (std::size_t i = 1; i < operands_.size(); ++i) arguments.append(operands_[i]);
            const nb::object result = callbacks[operands_[0]](*arguments);
            const Status status = result.is_none() ? DONE : Status(nb::cast<int>(result));
            failed_on_node = status != DONE;
            return status;
        } catch (nb::python_error& error) {
            error.restore();
            return INTERRUPTED;
        }
    }

    Status poll_other_work(bool& complete) override {
        const int error = call(driver.query, awaited_event);
        complete = !error;
        if (complete) awaited_event = 0;
        return error == kNotReady ? DONE : of_cuda(error);
    }

    Status of_cuda(int error) { return (cuda_error = error) ? LINK_FAILED : DONE; }
    Status of_nccl(int error) { return (nccl_error = error) ? LINK_FAILED : DONE; }

    Words values_, operands_;
    std::vector<Word*> arguments_;
};

void construct(Replayer* self, const Library& library, int handle_bytes, int tag, int,
               std::vector<int> members, PythonNode* node, bool crowded, bool has_spare_core) {
    new (self) Replayer(mpi_link(library, handle_bytes, tag, std::move(members)), node, crowded,
                        has_spare_core);
}

void use_cuda(Replayer& replayer, const std::array<Word, 8>& f, Word context) {
    replayer.driver = {f[0], f[1], f[2], f[3], f[4], f[5], f[6], f[7]};
    replayer.context = context;
}

// Have long waits serve Python, often while the 64-bit counter at `messages` is above 0.
void serve_python(Replayer& replayer, unsigned long main_thread, nb::object counter, Word messages,
                  nb::object progress) {
    replayer.expected = reinterpret_cast<const std::int64_t*>(messages);
    replayer.on_wait = serving_python(main_thread, counter, progress);
}

}  // namespace

void add_replay(nb::module_& module) {
    nb::class_<Locator>(module, "Locator")
        .def(nb::init<Word, int, int>())
        .def("publish", &Locator::publish)
        .def("placement", &Locator::placement)
        .def_rw("blocks", &Locator::blocks);
    using R = Replayer;
    nb::class_<R>(module, "Replayer")
        .def("__init__", &construct, nb::arg(), nb::arg(), nb::arg(), nb::arg(), nb::arg(),
             nb::arg().none(), nb::arg(), nb::arg(), nb::keep_alive<1, 7>())
        .def("use_cuda", &use_cuda)
        .def("serve_python", &serve_python)
        .def("replay", &R::replay)
        .def_rw("timeout_s", &R::timeout_s)
        .def_ro("must_keep_array", &R::must_keep_array)
        .def_ro("failed_on_node", &R::failed_on_node)
        .def_ro("link_error", &R::link_error)
        .def_ro("cuda_error", &R::cuda_error)
        .def_ro("nccl_error", &R::nccl_error)
        .def_ro("awaited_event", &R::awaited_event)
        .def_prop_ro("is_on_connections", &R::is_on_connections)
        .def_prop_ro("waiting_since", [](R& r) { return r.waiting_since.load(); })
        .def_prop_ro("waited_s", [](R& r) { return r.waited_s.load(); });
}

}  // namespace hpcai::cpu::gpu
