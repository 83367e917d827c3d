#include "runtime.h"

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/csrc/profiler/stubs/base.h>

#include <atomic>
#include <mutex>

#include "gpus.h"
#include "memory.h"
#include "timeline.h"

namespace stand_in {
namespace {

using c10::Device;
using c10::DeviceIndex;
using c10::Stream;

constexpr int kStreamsInPool = 32;  // as in torch, further streams share those of the pool

struct Event {
  Point point;
  int device;
  bool is_timed;
};

void synchronize_device(int device) {
  use_context(device);
  log_wait(device, "device");
  synchronize(end_of_device(device));
}

struct DeviceGuard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return kCuda; }
  DeviceIndex deviceCount() const noexcept override { return start_driver(); }

  // ---- devices

  Device getDevice() const override { return Device(kCuda, device_or_selected()); }
  void uncheckedSetDevice(Device device) const noexcept override { select_device(device.index()); }
  void synchronizeDevice(DeviceIndex device) const override { synchronize_device(device_or_selected(device)); }

  void setDevice(Device device) const override {
    gpu_of(device_or_selected(device.index()));
    select_device(device.index());
  }

  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }

  // ---- streams

  Stream getStream(Device device) const override { return current_stream(device.index()); }
  Stream getDefaultStream(Device device) const override { return Stream(Stream::DEFAULT, getStream(device).device()); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  bool queryStream(const Stream& stream) const override { return query(end_of(stream)); }
  void synchronizeStream(const Stream& stream) const override { synchronize_stream(stream, "stream"); }

  Stream getNewStream(Device device, int) const override {
    static std::atomic<int> made[kMostDevices];
    const int index = device_or_selected(device.index());
    use_context(index);
    return Stream(Stream::UNSAFE, Device(kCuda, index), 1 + made[index]++ % kStreamsInPool);
  }

  Stream exchangeStream(Stream stream) const override {
    Stream before = getStream(stream.device());
    select_stream(stream);
    return before;
  }

  void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& stream) const override {
    device_allocator().recordStream(data, stream);
  }

  // ---- events; one that was never recorded is a null pointer

  void destroyEvent(void* event, DeviceIndex) const noexcept override { delete static_cast<Event*>(event); }
  bool queryEvent(void* event) const override { return !event || query(static_cast<Event*>(event)->point); }

  void record(void** event, const Stream& stream, DeviceIndex device, c10::EventFlag flag) const override {
    TORCH_CHECK(device == -1 || device == stream.device_index(), "Event device index does not match the stream's");
    use_context(stream.device_index());
    if (!*event) *event = new Event;
    *static_cast<Event*>(*event) = {end_of(stream), stream.device_index(), flag & c10::EventFlag::TIMING};
  }

  void block(void* event, const Stream& stream) const override {
    if (event) wait_on_stream(stream, static_cast<Event*>(event)->point);
  }

  void synchronizeEvent(void* event) const override {
    if (!event) return;
    const Event recorded = *static_cast<Event*>(event);
    log_wait(recorded.device, "event");
    synchronize(recorded.point);
  }

  double elapsedTime(void* first, void* second, DeviceIndex) const override {
    auto* start = static_cast<Event*>(first);
    auto* end = static_cast<Event*>(second);
    TORCH_CHECK(start && end && start->is_timed && end->is_timed, "CUDA error: invalid resource handle");
    TORCH_CHECK(query(start->point) && query(end->point), "CUDA error: device not ready");
    return 1000 * (end->point.time - start->point.time);
  }
};

struct Generator final : c10::GeneratorImpl {
  at::Generator host = at::detail::createCPUGenerator();

  explicit Generator(int device) : GeneratorImpl(Device(kCuda, device), c10::DispatchKeySet(c10::DispatchKey::CUDA)) {}
  void set_current_seed(uint64_t seed) override { host.set_current_seed(seed); }
  uint64_t current_seed() const override { return host.current_seed(); }
  uint64_t seed() override { return host.seed(); }
  void set_offset(uint64_t) override {}
  uint64_t get_offset() const override { return 0; }
  void set_state(const c10::TensorImpl& state) override { host.unsafeGetGeneratorImpl()->set_state(state); }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override { return host.unsafeGetGeneratorImpl()->get_state(); }

  Generator* clone_impl() const override {
    auto* copy = new Generator(device_.index());
    copy->host = host.clone();
    return copy;
  }
};

struct Hooks final : at::CUDAHooksInterface {
  void init() const override { TORCH_CHECK(start_driver(), "No CUDA GPUs are available"); }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return start_driver(); }
  bool hasCUDA() const override { return start_driver(); }
  DeviceIndex deviceCount() const override { return start_driver(); }
  int getNumGPUs() const override { return start_driver(); }
  DeviceIndex current_device() const override { return device_or_selected(); }
  DeviceIndex getCurrentDevice() const override { return device_or_selected(); }
  bool hasPrimaryContext(DeviceIndex device) const override { return has_context(device); }
  bool isPinnedPtr(const void* address) const override { return is_pinned(address); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator(); }
  c10::Allocator* getCUDADeviceAllocator() const override { return &device_allocator(); }
  Device getDeviceFromPtr(void* address) const override { return Device(kCuda, device_of_address(address)); }
  void deviceSynchronize(DeviceIndex device) const override { synchronize_device(device_or_selected(device)); }
  double batchnormMinEpsilonCuDNN() const override { return 0; }
  std::string showConfig() const override { return "  - a stand-in for CUDA\n"; }
  at::Generator getNewGenerator(DeviceIndex device) const override { return at::make_generator<Generator>(device); }

  const at::Generator& getDefaultGenerator(DeviceIndex device) const override {
    static std::once_flag made[kMostDevices];
    static auto* generators = new at::Generator[kMostDevices];
    const int index = device_or_selected(device);
    std::call_once(made[index], [&] { generators[index] = getNewGenerator(index); });
    return generators[index];
  }
};

// The profiler records no times of kernels. Without these functions it would report an error for each operation.
struct Profiler final : torch::profiler::impl::ProfilerStubs {
  using Mark = torch::profiler::impl::ProfilerVoidEventStub;

  void record(DeviceIndex*, Mark*, int64_t*) const override {}
  float elapsed(const Mark*, const Mark*) const override { return 0; }
  void mark(const char*) const override {}
  void rangePush(const char*) const override {}
  void rangePop() const override {}
  void onEachDevice(std::function<void(int)>) const override {}
  void synchronize() const override {}
};

}  // namespace

at::Generator host_generator(const at::Generator& generator) {
  TORCH_CHECK(generator.device().is_cuda(), "Expected a 'cuda' device type for generator but found 'cpu'");
  return generator.get<Generator>()->host;
}

void register_runtime() {
  at::CUDAHooksRegistry()->Register("CUDAHooks", [](at::CUDAHooksArgs) { return std::make_unique<Hooks>(); });
  c10::impl::registerDeviceGuard(kCuda, new DeviceGuard);
  torch::profiler::impl::registerCUDAMethods(new Profiler);
  register_allocators();
}

}  // namespace stand_in
