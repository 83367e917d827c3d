// The functions of the CUDA driver that gosgd calls through ctypes. Memory for IPC is a file in memory.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <map>
#include <mutex>

#include "gpus.h"
#include "memory.h"
#include "timeline.h"

namespace stand_in {

enum Result {
  kSuccess = 0,
  kInvalidValue = 1,
  kOutOfMemory = 2,
  kNotInitialized = 3,
  kInvalidContext = 201,
  kNoPeerAccess = 217,
  kAlreadyRegistered = 712,
  kNotRegistered = 713,
  kNotSupported = 801,
};

struct SharedMemory {
  int owner;  // its process
  int file;
  int gpu;
  size_t bytes;
};

union IpcHandle {
  SharedMemory memory;
  char reserved[64];
};

namespace {

constexpr unsigned kLazyPeerAccess = 1;
constexpr unsigned kPortable = 1;

std::mutex mutex;
auto& mappings = *new std::map<void*, SharedMemory>;
thread_local std::vector<int> context_stack;  // a context is the number of its device plus one

int device_of_context() { return context_stack.back() - 1; }

Result map_memory(void** address, const SharedMemory& memory) {
  *address = mmap(nullptr, memory.bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_NORESERVE, memory.file, 0);
  if (*address == MAP_FAILED) return kInvalidValue;
  add_foreign_memory(*address, device_of_context());
  std::lock_guard lock(mutex);
  mappings[*address] = memory;
  return kSuccess;
}

Result unmap_memory(void* address, bool is_own) {
  if (context_stack.empty()) return kInvalidContext;
  std::unique_lock lock(mutex);
  if (!mappings.contains(address) || (mappings[address].owner == getpid()) != is_own) return kInvalidValue;
  const SharedMemory memory = mappings.extract(address).mapped();
  lock.unlock();
  if (is_own) return_outside_memory(device_of_address(address), memory.bytes);
  remove_foreign_memory(address);
  close(memory.file);
  munmap(address, memory.bytes);
  return kSuccess;
}

}  // namespace

extern "C" {

Result cuInit(unsigned flags) { return flags == 0 && start_driver() ? kSuccess : kInvalidValue; }

Result cuGetErrorName(Result error, const char** name) {
  static const std::map<Result, const char*> names = {
      {kInvalidValue, "CUDA_ERROR_INVALID_VALUE"},
      {kOutOfMemory, "CUDA_ERROR_OUT_OF_MEMORY"},
      {kNotInitialized, "CUDA_ERROR_NOT_INITIALIZED"},
      {kInvalidContext, "CUDA_ERROR_INVALID_CONTEXT"},
      {kNoPeerAccess, "CUDA_ERROR_PEER_ACCESS_UNSUPPORTED"},
      {kAlreadyRegistered, "CUDA_ERROR_HOST_MEMORY_ALREADY_REGISTERED"},
      {kNotRegistered, "CUDA_ERROR_HOST_MEMORY_NOT_REGISTERED"},
      {kNotSupported, "CUDA_ERROR_NOT_SUPPORTED"},
  };
  *name = names.contains(error) ? names.at(error) : nullptr;
  return *name ? kSuccess : kInvalidValue;
}

// ---- contexts

Result cuDeviceGet(int* device, int index) {
  if (!has_started_driver()) return kNotInitialized;
  *device = index;
  return index < start_driver() ? kSuccess : kInvalidValue;
}

Result cuDevicePrimaryCtxRetain(intptr_t* context, int device) {
  if (is_bad_fork()) return kNotInitialized;
  use_context(device);
  *context = device + 1;
  return kSuccess;
}

Result cuCtxPushCurrent_v2(intptr_t context) {
  context_stack.push_back(context);
  return kSuccess;
}

Result cuCtxPopCurrent_v2(intptr_t* context) {
  if (context_stack.empty()) return kInvalidContext;
  *context = context_stack.back();
  context_stack.pop_back();
  return kSuccess;
}

Result cuCtxSetCurrent(intptr_t context) {
  context_stack = {int(context)};
  select_device(device_of_context());
  return kSuccess;
}

Result cuCtxGetDevice(int* device) {
  if (context_stack.empty()) return kInvalidContext;
  *device = device_of_context();
  return kSuccess;
}

// ---- device memory

Result cuMemAlloc_v2(void** address, size_t bytes) {
  if (context_stack.empty()) return kInvalidContext;
  if (!take_outside_memory(device_of_context(), bytes)) return kOutOfMemory;
  const int file = memfd_create("cuda_stand_in", MFD_CLOEXEC);
  if (ftruncate(file, bytes)) return kOutOfMemory;
  return map_memory(address, {getpid(), file, gpu_of(device_of_context()), bytes});
}

Result cuMemFree_v2(void* address) { return unmap_memory(address, true); }

Result cuIpcGetMemHandle(IpcHandle* handle, void* address) {
  if (context_stack.empty()) return kInvalidContext;
  if (getenv("STANDIN_NO_IPC")) return kNotSupported;
  std::lock_guard lock(mutex);
  if (!mappings.contains(address)) return kInvalidValue;
  handle->memory = mappings[address];
  return kSuccess;
}

// The mapping outlives the owner of the memory, but the handle does not.
Result cuIpcOpenMemHandle_v2(void** address, IpcHandle handle, unsigned flags) {
  SharedMemory memory = handle.memory;
  if (context_stack.empty() || memory.owner == getpid()) return kInvalidContext;
  if (flags != kLazyPeerAccess) return kInvalidValue;
  if (getenv("STANDIN_NO_PEERS") && memory.gpu != gpu_of(device_of_context())) return kNoPeerAccess;
  const std::string path = "/proc/" + std::to_string(memory.owner) + "/fd/" + std::to_string(memory.file);
  memory.file = open(path.c_str(), O_RDWR | O_CLOEXEC);
  return map_memory(address, memory);
}

Result cuIpcCloseMemHandle(void* address) { return unmap_memory(address, false); }

// ---- host memory

Result cuMemHostRegister_v2(void* address, size_t bytes, unsigned flags) {
  if (context_stack.empty()) return kInvalidContext;
  if (flags != kPortable || getenv("STANDIN_NO_PAGE_LOCKS")) return kInvalidValue;
  return !is_pinned(address) && pin(address, bytes) ? kSuccess : kAlreadyRegistered;
}

Result cuMemHostUnregister(void* address) {
  if (context_stack.empty()) return kInvalidContext;
  synchronize(end_of_device(device_of_context()));
  return unpin(address) ? kSuccess : kNotRegistered;
}

}  // extern "C"
}  // namespace stand_in
