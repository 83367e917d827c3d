// Replaces torch's own CUDA libraries, which would register their kernels, hooks and allocators for the device type.
// This file defines what torch uses from them while it is imported. The Makefile makes all else `not_emulated`.
#include <stdexcept>
#include <torch/csrc/distributed/c10d/Backend.hpp>

extern "C" void not_emulated() { throw std::runtime_error("the CUDA emulator lacks this function of torch"); }

namespace c10d {
void*& get_gil_checker() {
  static void* checker;
  return checker;
}

// The binding of this class has options as a default argument. nccl.py replaces the binding.
struct ProcessGroupNCCL {
  struct Options : Backend::Options {
    explicit Options(bool is_high_priority_stream);
  };
  virtual void anchor();
};
ProcessGroupNCCL::Options::Options(bool) : Backend::Options("nccl") {}
void ProcessGroupNCCL::anchor() {}
}  // namespace c10d

// pybind11 reads the type information of these classes, which the compiler emits beside a virtual function.
#define TYPE_INFORMATION(space, name) \
  namespace space {                   \
  struct name {                       \
    virtual void anchor();            \
  };                                  \
  void name::anchor() {}              \
  }
TYPE_INFORMATION(torch::cuda::CUDAPluggableAllocator, CUDAPluggableAllocator)
TYPE_INFORMATION(torch::inductor, AOTIModelContainerRunnerCuda)
