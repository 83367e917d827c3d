// The interfaces through which torch reaches the devices, streams, events and generators of CUDA.
#pragma once

#include <ATen/core/Generator.h>

namespace stand_in {

// Returns the generator of the CPU that makes the numbers of a device's generator.
at::Generator host_generator(const at::Generator& generator);

// Must precede the first use of torch, which looks for CUDA only once.
void register_runtime();

}  // namespace stand_in
