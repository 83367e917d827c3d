#include "memory.h"

#include <ATen/core/CachingHostAllocator.h>

#include <cstring>
#include <map>
#include <mutex>

#include "gpus.h"
#include "log.h"
#include "timeline.h"

namespace stand_in {
namespace {

constexpr int64_t kAlignment = 512;  // torch rounds every allocation up to this

struct Allocation {
  c10::Stream stream;
  int64_t bytes;
  std::vector<c10::Stream> recorded;
};

struct Usage {
  int64_t allocated = 0;
  int64_t reserved = 0;
  int64_t peak_allocated = 0;
  int64_t peak_reserved = 0;
  int64_t outside = 0;
  double fraction = 1;
};

struct Books {
  std::mutex mutex;
  std::map<const void*, Allocation> allocations;
  std::map<const char*, size_t> pinned;
  Usage usage[kMostDevices];
};

Books& books = *new Books;  // never destroyed, because tensors are freed until the process ends

// Needs the mutex.
int64_t free_bytes(int device) {
  return capacity_of(device) - books.usage[device].reserved - books.usage[device].outside;
}

int64_t rounded_up(size_t bytes) { return (bytes + kAlignment - 1) / kAlignment * kAlignment; }

// All bits are set, so that a read of floats that were never written gives NaN.
void* new_memory(int64_t bytes) { return memset(aligned_alloc(kAlignment, bytes), 0xff, bytes); }

bool count_allocation(int device, int64_t bytes) {
  std::lock_guard lock(books.mutex);
  Usage& usage = books.usage[device];
  const int64_t wanted = usage.allocated + bytes;
  if (wanted > capacity_of(device) - usage.outside || wanted > usage.fraction * capacity_of(device)) return false;
  usage.allocated = wanted;
  usage.reserved = std::max(usage.reserved, wanted);
  usage.peak_allocated = std::max(usage.peak_allocated, usage.allocated);
  usage.peak_reserved = std::max(usage.peak_reserved, usage.reserved);
  return true;
}

struct DeviceAllocator final : c10::DeviceAllocator {
  c10::DataPtr allocate(size_t size) override {
    const c10::Stream stream = current_stream();
    const int device = stream.device_index();
    if (size == 0) return {nullptr, stream.device()};
    use_context(device);
    const int64_t bytes = rounded_up(size);
    if (!count_allocation(device, bytes)) {
      log_event("oom", device, std::to_string(bytes));
      C10_THROW_ERROR(OutOfMemoryError,
                      c10::str("CUDA out of memory. Tried to allocate ", bytes / 1048576.0, " MiB. GPU ", device,
                               " has a total capacity of ", capacity_of(device) >> 20, " MiB."));
    }
    void* address = new_memory(bytes);
    std::lock_guard lock(books.mutex);
    books.allocations.emplace(address, Allocation{stream, bytes, {}});
    return {address, address, release, stream.device()};
  }

  static void release(void* address) {
    std::unique_lock lock(books.mutex);
    const Allocation allocation = books.allocations.extract(address).mapped();
    books.usage[allocation.stream.device_index()].allocated -= allocation.bytes;
    lock.unlock();
    forget_allocation(address, allocation.stream, allocation.recorded);
    free(address);
  }

  // cudaFree waits for all work of the device.
  void emptyCache(c10::MempoolId_t) override {
    for (int device = 0; device < kMostDevices; device++) {
      std::unique_lock lock(books.mutex);
      Usage& usage = books.usage[device];
      if (std::exchange(usage.reserved, usage.allocated) == usage.allocated) continue;
      lock.unlock();
      log_wait(device, "empty_cache");
      synchronize(end_of_device(device));
    }
  }

  void recordStream(const c10::DataPtr& data, c10::Stream stream) override {
    std::lock_guard lock(books.mutex);
    auto found = books.allocations.find(data.get());
    if (found == books.allocations.end()) return;
    auto& recorded = found->second.recorded;
    if (std::ranges::find(recorded, stream) == recorded.end()) recorded.push_back(stream);
  }

  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex device) override {
    std::lock_guard lock(books.mutex);
    const Usage& usage = books.usage[device];
    c10::CachingDeviceAllocator::DeviceStats stats;
    stats.allocated_bytes[0].current = usage.allocated;
    stats.allocated_bytes[0].peak = usage.peak_allocated;
    stats.reserved_bytes[0].current = usage.reserved;
    stats.reserved_bytes[0].peak = usage.peak_reserved;
    stats.active_bytes = stats.allocated_bytes;
    return stats;
  }

  void resetPeakStats(c10::DeviceIndex device) override {
    std::lock_guard lock(books.mutex);
    Usage& usage = books.usage[device];
    usage.peak_allocated = usage.allocated;
    usage.peak_reserved = usage.reserved;
  }

  std::pair<size_t, size_t> getMemoryInfo(c10::DeviceIndex device) override {
    use_context(device);
    std::lock_guard lock(books.mutex);
    return {free_bytes(device), capacity_of(device)};
  }

  void copy_data(void* to, const void* from, size_t bytes) const override { memcpy(to, from, bytes); }
  bool initialized() override { return has_started_driver(); }
  void resetAccumulatedStats(c10::DeviceIndex) override {}
};

struct PinnedAllocator final : at::HostAllocator {
  c10::DataPtr allocate(size_t size) override {
    int device = device_or_selected();
    for (int other = 0; other < kMostDevices; other++) {
      if (has_context(other)) device = other;  // torch prefers a GPU that has a context
    }
    use_context(device);
    void* address = new_memory(rounded_up(size + 1));
    pin(address, size);
    return {address, address, release, c10::kCPU};
  }

  static void release(void* address) {
    unpin(address);
    free(address);
  }

  void copy_data(void* to, const void* from, size_t bytes) const override { memcpy(to, from, bytes); }
  bool record_event(void*, void*, c10::Stream) override { return true; }
  void empty_cache() override {}
  at::HostStats get_stats() override { return {}; }
  void reset_accumulated_stats() override {}
  void reset_peak_stats() override {}
};

}  // namespace

c10::DeviceAllocator& device_allocator() {
  static auto* allocator = new DeviceAllocator;
  return *allocator;
}

c10::Allocator& pinned_allocator() {
  static auto* allocator = new PinnedAllocator;
  return *allocator;
}

void register_allocators() {
  c10::SetAllocator(kCuda, &device_allocator());
  at::setHostAllocator(kCuda, static_cast<at::HostAllocator*>(&pinned_allocator()));
}

void set_memory_fraction(int device, double fraction) {
  std::lock_guard lock(books.mutex);
  books.usage[device].fraction = fraction;
}

double memory_fraction(int device) {
  std::lock_guard lock(books.mutex);
  return books.usage[device].fraction;
}

bool take_outside_memory(int device, int64_t bytes) {
  std::lock_guard lock(books.mutex);
  if (bytes > free_bytes(device)) return false;
  books.usage[device].outside += bytes;
  return true;
}

void return_outside_memory(int device, int64_t bytes) {
  std::lock_guard lock(books.mutex);
  books.usage[device].outside -= bytes;
}

void add_foreign_memory(const void* address, int device) {
  std::lock_guard lock(books.mutex);
  books.allocations.emplace(address, Allocation{current_stream(device), 0, {}});
}

void remove_foreign_memory(const void* address) {
  std::unique_lock lock(books.mutex);
  const Allocation allocation = books.allocations.extract(address).mapped();
  lock.unlock();
  synchronize(end_of_device(allocation.stream.device_index()));  // as cuMemFree does
  forget_allocation(address, allocation.stream, {});
}

int device_of_address(const void* address) {
  std::lock_guard lock(books.mutex);
  auto next = books.allocations.upper_bound(address);
  TORCH_CHECK(next != books.allocations.begin(), "The specified pointer resides on host memory");
  return std::prev(next)->second.stream.device_index();
}

bool pin(const void* address, size_t bytes) {
  std::lock_guard lock(books.mutex);
  return books.pinned.emplace(static_cast<const char*>(address), bytes).second;
}

bool unpin(const void* address) {
  std::lock_guard lock(books.mutex);
  return books.pinned.erase(static_cast<const char*>(address));
}

bool is_pinned(const void* address) {
  std::lock_guard lock(books.mutex);
  auto next = books.pinned.upper_bound(static_cast<const char*>(address));
  if (next == books.pinned.begin()) return false;
  auto [begin, bytes] = *std::prev(next);
  return address < begin + bytes;
}

}  // namespace stand_in
