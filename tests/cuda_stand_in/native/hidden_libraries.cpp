// Replaces torch's own CUDA libraries, which would register their kernels, hooks and allocators for the device type.
// This file defines what torch uses from them while it is imported. The Makefile makes all else `not_emulated`.
#include <stdexcept>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/symm_mem/nvshmem_extension.hpp>

extern "C" void not_emulated() { throw std::runtime_error("the CUDA emulator lacks this function of torch"); }

namespace c10d {
void*& get_gil_checker() {
  static void* checker;
  return checker;
}

// The bindings of the NCCL process groups have options as a default argument. nccl.py replaces the bindings.
struct NCCLOptions : Backend::Options {
  explicit NCCLOptions(bool is_high_priority_stream);
};
NCCLOptions::NCCLOptions(bool) : Backend::Options("nccl") {}

// No group uses NVSHMEM, but the import reads its constants, and `destroy_process_group` releases its teams.
namespace nvshmem_extension {
ShmemOps shmem_ops() { return {}; }
void release_nvshmem_team_pool(const std::string&) {}
}  // namespace nvshmem_extension
}  // namespace c10d

// pybind11 reads the type information of these classes, which the compiler emits beside a virtual function.
#define TYPE_INFORMATION(space, name) \
  namespace space {                   \
  struct name {                       \
    virtual void anchor();            \
  };                                  \
  void name::anchor() {}              \
  }
TYPE_INFORMATION(c10d::nccl2, ProcessGroupNCCL)
TYPE_INFORMATION(c10d::symmetric_memory, NCCLSymmetricMemory)
TYPE_INFORMATION(torch::cuda::CUDAPluggableAllocator, CUDAPluggableAllocator)
TYPE_INFORMATION(torch::inductor, AOTIModelContainerRunnerCuda)
