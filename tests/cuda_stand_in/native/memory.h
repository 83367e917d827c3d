// Counted device memory and pinned host memory. Both are ordinary memory of the host.
#pragma once

#include <c10/core/CachingDeviceAllocator.h>

namespace stand_in {

// Like torch's allocator, it keeps freed memory until `emptyCache`. Unlike that, it loses none in gaps.
c10::DeviceAllocator& device_allocator();
c10::Allocator& pinned_allocator();
void register_allocators();

// The part of a device that `device_allocator` may take.
void set_memory_fraction(int device, double fraction);
double memory_fraction(int device);

// Memory outside torch's allocator, as NCCL and IPC need it. Returns false if too little is free.
bool take_outside_memory(int device, int64_t bytes);
void return_outside_memory(int device, int64_t bytes);

// Tells `device_of_address` about memory that was not allocated by torch.
void add_foreign_memory(const void* address, int device);
void remove_foreign_memory(const void* address);
int device_of_address(const void* address);

// `pin` returns false if the memory is pinned already, and `unpin` if it is not.
bool pin(const void* address, size_t bytes);
bool unpin(const void* address);
bool is_pinned(const void* address);

}  // namespace stand_in
