// The parts of the backend "nccl" that torch needs in C++. nccl.py does the work. Only module.cpp includes this.
// They follow torch/csrc/distributed/c10d/nccl2, the process group that torch 2.16 uses.
#pragma once

#include <c10/core/StreamGuard.h>
#include <pybind11/chrono.h>
#include <torch/csrc/utils/pybind.h>

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "gpus.h"
#include "kernels.h"
#include "timeline.h"

namespace stand_in {

using Tensors = std::vector<at::Tensor>;
using TensorLists = std::vector<Tensors>;
using WorkPointer = c10::intrusive_ptr<c10d::Work>;
using BackendPointer = c10::intrusive_ptr<c10d::Backend>;
using OptionsPointer = c10::intrusive_ptr<c10d::Backend::Options>;
using FuturePointer = c10::intrusive_ptr<c10::ivalue::Future>;
using c10d::ErrorType;
using std::chrono::milliseconds;

// What a send or receive returns while a batch collects it, and the result of an empty batch.
struct CompletedWork final : c10d::Work {
  CompletedWork() { finish(); }
};

// Passes every operation to its subclass in Python.
class NcclBackend final : public c10d::Backend {
 public:
  NcclBackend(int rank, int size, OptionsPointer options) : Backend(rank, size), options_(std::move(options)) {}

#define WITH_ONE_ARGUMENT(name, Options) \
  WorkPointer name(Tensors& tensors, const c10d::Options& options) override { return begin(#name, options, tensors); }
#define WITH_TWO_ARGUMENTS(name, Outputs, Inputs, Options)                                    \
  WorkPointer name(Outputs& outputs, Inputs& inputs, const c10d::Options& options) override { \
    return begin(#name, options, outputs, inputs);                                            \
  }
  WITH_ONE_ARGUMENT(broadcast, BroadcastOptions)
  WITH_ONE_ARGUMENT(allreduce, AllreduceOptions)
  WITH_ONE_ARGUMENT(allreduce_coalesced, AllreduceCoalescedOptions)
  WITH_ONE_ARGUMENT(reduce, ReduceOptions)
  WITH_TWO_ARGUMENTS(allgather, TensorLists, Tensors, AllgatherOptions)
  WITH_TWO_ARGUMENTS(all_gather_single, at::Tensor, at::Tensor, AllgatherOptions)
  WITH_TWO_ARGUMENTS(all_gather_single_coalesced, Tensors, Tensors, AllgatherOptions)
  WITH_TWO_ARGUMENTS(gather, TensorLists, Tensors, GatherOptions)
  WITH_TWO_ARGUMENTS(scatter, Tensors, TensorLists, ScatterOptions)
  WITH_TWO_ARGUMENTS(reduce_scatter, Tensors, TensorLists, ReduceScatterOptions)
  WITH_TWO_ARGUMENTS(reduce_scatter_single, at::Tensor, at::Tensor, ReduceScatterOptions)
  WITH_TWO_ARGUMENTS(reduce_scatter_single_coalesced, Tensors, Tensors, ReduceScatterOptions)
  WITH_TWO_ARGUMENTS(alltoall, Tensors, Tensors, AllToAllOptions)
#undef WITH_ONE_ARGUMENT
#undef WITH_TWO_ARGUMENTS

  WorkPointer all_to_all_single(at::Tensor& output, at::Tensor& input, std::vector<int64_t>& output_sizes,
                                std::vector<int64_t>& input_sizes, const c10d::AllToAllOptions& options) override {
    return begin("all_to_all_single", options, output, input, output_sizes, input_sizes);
  }

  // NCCL has no tags.
  WorkPointer send(Tensors& tensors, int rank, int) override { return work_of("_transfer", "send", tensors, rank); }
  WorkPointer recv(Tensors& tensors, int rank, int) override { return work_of("_transfer", "recv", tensors, rank); }
  WorkPointer barrier(const c10d::BarrierOptions& options) override { return begin("barrier", options); }

  bool supportsCoalescing() const override { return true; }
  void startCoalescing() override { call<void>("_start_batch"); }
  WorkPointer endCoalescing() override { return work_of("_end_batch"); }

  bool isInitialized() override { return call<bool>("_is_initialized"); }
  bool supportsSplitting() const override { return call<bool>("_is_initialized"); }
  BackendPointer split(const c10::intrusive_ptr<c10d::Store>& store, const std::vector<int>& ranks,
                       const OptionsPointer& options) override {
    return call<std::optional<BackendPointer>>("split", store, ranks, options).value_or(BackendPointer());
  }

  // `ProcessGroup` calls this for each backend that it registers, also if it has no device itself.
  void setBoundDeviceId(std::optional<at::Device> device) override {
    Backend::setBoundDeviceId(call<at::Device>("_bind", device));
  }
  void eagerConnectSingleDevice(at::Device device) override { setBoundDeviceId(device); }

  void abort() override { call<void>("_abort"); }
  void shutdown() override { call<void>("_shut_down"); }
  ErrorType getError() override { return error; }
  const std::string getBackendName() const override { return "nccl2"; }
  OptionsPointer getBackendOptions() override { return options_; }
  void setTimeout(milliseconds timeout) override { options_->timeout = timeout; }
  uint64_t getSequenceNumberForGroup() override { return operations_; }

  template <class Result, class... Arguments>
  Result call(const char* method, Arguments... arguments) const {
    py::gil_scoped_acquire interpreter;
    return py::cast(this).attr(method)(std::move(arguments)...).template cast<Result>();
  }

  std::atomic<ErrorType> error = ErrorType::SUCCESS;

 private:
  template <class... Arguments>
  WorkPointer work_of(const char* method, Arguments... arguments) {
    ++operations_;
    auto work = call<std::optional<WorkPointer>>(method, std::move(arguments)...);
    return work ? *work : WorkPointer(c10::make_intrusive<CompletedWork>());
  }

  template <class... Arguments>
  WorkPointer begin(const char* name, Arguments... arguments) {
    return work_of("_begin", name, std::move(arguments)...);
  }

  OptionsPointer options_;
  std::atomic<uint64_t> operations_ = 0;
};

// A kernel of NCCL. It blocks its stream until `end_kernel` is called.
class NcclWork final : public c10d::Work {
 public:
  NcclWork(NcclBackend* backend, Tensors read, Tensors written, c10::Stream stream, bool is_blocking, bool syncs)
      : backend_(*backend),
        written_(std::move(written)),
        stream_(stream),
        is_blocking_(is_blocking),
        syncs_(syncs) {
    wait_on_stream(stream, end_of(current_stream(stream.device_index())));
    begins_at = end_of(stream).time;
    for (const auto& tensor : read) launch_on_stream(tensor, false);
    for (const auto& tensor : written_) launch_on_stream(tensor, true);
    blocker_ = block(stream);
    end_ = end_of(stream);
    values_ = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::vector{stream.device()});
  }

  // torch completes the future at the launch, so it never reports a failure of NCCL. `defect` is one of the emulator.
  void end_kernel(const std::string& defect) {
    c10::StreamGuard guard(stream_);
    unblock(blocker_);
    const auto failure = defect.empty() ? nullptr : std::make_exception_ptr(std::runtime_error(defect));
    failure ? values_->setError(failure) : values_->markCompleted(written_);
    const auto result = backend_.error == ErrorType::SUCCESS ? c10d::WorkResult::SUCCESS : c10d::WorkResult::COMM_ERROR;
    result_->markCompleted(static_cast<uint8_t>(result));
    finish(failure);
  }

  // Later kernels compute at once here, so the host has to wait for the values even where NCCL's would go on.
  void wait_for_values() { Work::wait(); }

  bool wait(milliseconds timeout) override {
    const bool polls = is_blocking_ || timeout != kNoTimeout;
    if (!polls) throw_if_failed();  // a later failure goes unnoticed, and leaves garbage in the outputs
    if (timeout != kNoTimeout && !has_ended_by(launched_at_ + timeout)) backend_.call<void>("_time_out");
    wait_for_values();
    wait_on_stream(current_stream(stream_.device_index()), end_);
    if (polls || syncs_) {
      log_wait(stream_.device_index(), "nccl");
      stand_in::synchronize(end_);
    }
    if (polls) throw_if_failed();
    return true;
  }

  void blockCurrentStream() override { wait(kNoTimeout); }
  bool isCompleted() override { return poll().has_value(); }
  Tensors result() override { return written_; }
  FuturePointer getFuture() override { return values_; }
  FuturePointer getFutureResult() override { return result_; }
  bool hasFutureResult() const override { return true; }

  double begins_at;  // on the monotonic clock

 private:
  using Clock = std::chrono::steady_clock;

  void launch_on_stream(const at::Tensor& tensor, bool writes) {
    launch_access(stream_, tensor, writes, "nccl");
    tensor.record_stream(stream_);
  }

  bool has_ended_by(Clock::time_point deadline) {
    std::unique_lock lock(mutex_);
    return cv_.wait_until(lock, deadline, [&] { return completed_; });
  }

  // An error of the backend fails all work that nobody has seen complete, even if its kernel had ended before.
  std::optional<ErrorType> poll() {
    const bool has_ended = Work::isCompleted() && query(end_);
    const ErrorType error = backend_.error;
    std::lock_guard lock(mutex_);
    if (!outcome_ && (has_ended || error != ErrorType::SUCCESS)) outcome_ = error;
    return outcome_;
  }

  void throw_if_failed() {
    const ErrorType outcome = poll().value_or(ErrorType::SUCCESS);
    TORCH_CHECK_WITH(DistBackendError, outcome != ErrorType::TIMEOUT,
                     "Watchdog caught collective operation timeout: NCCL operation timed out");
    TORCH_CHECK_WITH(DistBackendError, outcome == ErrorType::SUCCESS, "NCCL operation failed");
  }

  NcclBackend& backend_;
  Tensors written_;
  c10::Stream stream_;
  bool is_blocking_;  // TORCH_NCCL_BLOCKING_WAIT
  bool syncs_;        // a synchronous barrier
  Clock::time_point launched_at_ = Clock::now();
  Blocker blocker_;
  Point end_;
  std::optional<ErrorType> outcome_;
  FuturePointer values_;
  FuturePointer result_ = c10::make_intrusive<c10::ivalue::Future>(c10::AnyEnumType::get());
};

// The base classes must be known to Python by then.
inline void define_process_group(py::module_ module) {
  using WithoutGil = py::call_guard<py::gil_scoped_release>;
  py::class_<NcclBackend, c10d::Backend, c10::intrusive_ptr<NcclBackend>>(module, "NcclBackend")
      .def(py::init([](int rank, int size, OptionsPointer options) {
        return c10::make_intrusive<NcclBackend>(rank, size, options);
      }))
      .def("_set_error", [](NcclBackend& backend, ErrorType error) { backend.error = error; })
      .def("get_error", &NcclBackend::getError);
  py::class_<NcclWork, c10d::Work, c10::intrusive_ptr<NcclWork>>(module, "NcclWork")
      .def(py::init([](NcclBackend* backend, Tensors read, Tensors written, c10::Stream stream, bool is_blocking,
                       bool syncs) {
        return c10::make_intrusive<NcclWork>(backend, read, written, stream, is_blocking, syncs);
      }))
      .def_readonly("begins_at", &NcclWork::begins_at)
      .def("wait_for_values", &NcclWork::wait_for_values, WithoutGil())
      .def("end_kernel", &NcclWork::end_kernel, WithoutGil());
}

}  // namespace stand_in
