// The kernels of the dispatch key CUDA. They check the devices, and run the CPU's kernel on the same memory.
#pragma once

#include <ATen/core/Tensor.h>

namespace stand_in {

// Returns a tensor on the CPU that has the memory of one on a device.
at::Tensor host_view(const at::Tensor& tensor);

// Launches a kernel's access to all elements of a tensor.
void launch_access(c10::Stream stream, const at::Tensor& tensor, bool writes, const std::string& operation);

void register_kernels();

}  // namespace stand_in
