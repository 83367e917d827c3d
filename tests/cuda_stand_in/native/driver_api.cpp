// The functions of the CUDA driver that gosgd calls through ctypes. A shareable allocation is a file in memory.
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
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

// This follows the allocation in its file, which like CUDA's memory lives until its last descriptor and mapping end.
struct Trailer {
  int gpu;
};

struct Allocation {
  int file;
  size_t bytes;
  int charged_device;  // -1 if it was imported
};

namespace {

constexpr int kFileDescriptor = 1;
constexpr size_t kGranularity = 1 << 21;
constexpr unsigned kPortable = 1;

std::mutex mutex;
auto& mappings = *new std::map<void*, int>;  // the GPU that holds the memory at an address
thread_local std::vector<int> context_stack;  // a context is the number of its device plus one

int device_of_context() { return context_stack.back() - 1; }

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

Result cuCtxSynchronize() {
  if (context_stack.empty() || is_bad_fork()) return kInvalidContext;
  synchronize(end_of_device(device_of_context()));
  return kSuccess;
}

Result cuDeviceGetAttribute(int* value, int, int) {
  *value = 0;
  return kSuccess;
}

Result cuMemCreate(Allocation** handle, size_t bytes, const int* properties, unsigned long long) {
  const int handle_types = properties[1], device = properties[3];
  if (bytes % kGranularity) return kInvalidValue;
  if (handle_types != kFileDescriptor) return kNotSupported;
  if (!take_outside_memory(device, bytes)) return kOutOfMemory;
  const int file = memfd_create("cuda_stand_in", MFD_CLOEXEC);
  const Trailer trailer{gpu_of(device)};
  if (pwrite(file, &trailer, sizeof trailer, bytes) < 0) return kOutOfMemory;
  *handle = new Allocation{file, bytes, device};
  return kSuccess;
}

Result cuMemRelease(Allocation* handle) {
  if (handle->charged_device >= 0) return_outside_memory(handle->charged_device, handle->bytes);
  close(handle->file);
  delete handle;
  return kSuccess;
}

Result cuMemExportToShareableHandle(int* descriptor, Allocation* handle, int type, unsigned long long) {
  if (type != kFileDescriptor || getenv("STANDIN_NO_IPC")) return kNotSupported;
  *descriptor = dup(handle->file);
  return kSuccess;
}

Result cuMemImportFromShareableHandle(Allocation** handle, intptr_t descriptor, int type) {
  struct stat file;
  if (type != kFileDescriptor || fstat(descriptor, &file)) return kInvalidValue;
  *handle = new Allocation{fcntl(descriptor, F_DUPFD_CLOEXEC, 0), file.st_size - sizeof(Trailer), -1};
  return kSuccess;
}

Result cuMemAddressReserve(void** address, size_t bytes, size_t, size_t, unsigned long long) {
  *address = mmap(nullptr, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  return *address == MAP_FAILED ? kOutOfMemory : kSuccess;
}

Result cuMemAddressFree(void* address, size_t bytes) { return munmap(address, bytes) ? kInvalidValue : kSuccess; }

Result cuMemMap(void* address, size_t bytes, size_t offset, Allocation* handle, unsigned long long) {
  Trailer trailer;
  if (offset || bytes != handle->bytes || pread(handle->file, &trailer, sizeof trailer, bytes) < 0) return kInvalidValue;
  mmap(address, bytes, PROT_NONE, MAP_SHARED | MAP_FIXED | MAP_NORESERVE, handle->file, 0);
  std::lock_guard lock(mutex);
  mappings[address] = trailer.gpu;
  add_foreign_memory(address, device_of_context());
  return kSuccess;
}

Result cuMemSetAccess(void* address, size_t bytes, const int* access, size_t) {
  const int device = access[1];
  std::lock_guard lock(mutex);
  if (!mappings.contains(address)) return kInvalidValue;
  if (getenv("STANDIN_NO_PEERS") && mappings[address] != gpu_of(device)) return kNoPeerAccess;
  mprotect(address, bytes, PROT_READ | PROT_WRITE);
  return kSuccess;
}

Result cuMemUnmap(void* address, size_t bytes) {
  std::lock_guard lock(mutex);
  if (!mappings.erase(address)) return kInvalidValue;
  remove_foreign_memory(address);
  mmap(address, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED | MAP_NORESERVE, -1, 0);
  return kSuccess;
}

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
