// The GPUs that a process sees, their contexts, and the one that each thread has selected.
#pragma once

#include <c10/core/DeviceType.h>

#include <cstdint>
#include <vector>

namespace stand_in {

constexpr int kMostDevices = 8;
constexpr auto kCuda = c10::DeviceType::CUDA;

// The numbers of the GPUs in CUDA_VISIBLE_DEVICES. Like NVML, this does not start the driver.
std::vector<int> listed_gpus();

// Returns the number of devices. Like the real driver, it reads the environment only in its first call.
int start_driver();
bool has_started_driver();
// CUDA cannot be used in a fork of a process that has started the driver.
bool is_bad_fork();

// The number of a device among all GPUs of the machine.
int gpu_of(int device);
int64_t capacity_of(int device);

void use_context(int device);
bool has_context(int device);

void select_device(int device);
// Returns `device`, or the selected one of this thread if it is negative.
int device_or_selected(int device = -1);

}  // namespace stand_in
