// Gives PyTorch's large tensors huge pages, through its hook c10::SetCPUAllocator. PyTorch's own
// allocator still makes and frees every block.
//
// Nothing here is linked against PyTorch, so its two types are declared again.
// hpcai/torch/allocator.py first compares them with the installed header.
#pragma once
#include <dlfcn.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstddef>
#include <cstdint>

namespace hpcai::cpu::tensor_pages {

constexpr std::size_t kMinBytes = 4 << 20;  // as for numpy's arrays

// c10::DataPtr. Like it, this type is not trivial, so the caller provides a result's memory.
struct DataPtr {
    ~DataPtr() {}
    void* data;
    void* owner_and_device[3];
};

// c10::Allocator
struct Allocator {
    using Deleter = void (*)(void*);
    virtual ~Allocator() = default;
    virtual DataPtr allocate(std::size_t bytes) = 0;
    virtual bool is_simple_data_ptr(const DataPtr& block) const = 0;
    virtual Deleter raw_deleter() const = 0;
    virtual void copy_data(void* out, const void* source, std::size_t bytes) const = 0;
};

class Advising : public Allocator {
public:
    explicit Advising(Allocator& own) : own_(own) {}

    DataPtr allocate(std::size_t bytes) override {
        DataPtr block = own_.allocate(bytes);
        if (bytes >= kMinBytes) {
            const std::size_t in_page =
                reinterpret_cast<std::uintptr_t>(block.data) % getpagesize();
            madvise(static_cast<char*>(block.data) - in_page, in_page + bytes, MADV_HUGEPAGE);
        }
        return block;
    }
    bool is_simple_data_ptr(const DataPtr& block) const override {
        return own_.is_simple_data_ptr(block);
    }
    Deleter raw_deleter() const override { return own_.raw_deleter(); }
    void copy_data(void* out, const void* source, std::size_t bytes) const override {
        own_.copy_data(out, source, bytes);
    }

private:
    Allocator& own_;
};

// False if PyTorch lacks the hook, or somebody has used it.
inline bool install() {
    void* const library = dlopen("libc10.so", RTLD_LAZY | RTLD_NOLOAD);
    if (!library) return false;
    using Getter = Allocator* (*)();
    using Setter = void (*)(Allocator*, std::uint8_t priority);
    const auto present = Getter(dlsym(library, "_ZN3c1015GetCPUAllocatorEv"));
    const auto usual = Getter(dlsym(library, "_ZN3c1022GetDefaultCPUAllocatorEv"));
    const auto set = Setter(dlsym(library, "_ZN3c1015SetCPUAllocatorEPNS_9AllocatorEh"));
    if (!present || !usual || !set || present() != usual()) return false;
    set(new Advising(*usual()), 0);  // never freed: each storage points to it
    return true;
}

}  // namespace hpcai::cpu::tensor_pages
