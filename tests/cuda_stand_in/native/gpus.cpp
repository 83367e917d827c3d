#include "gpus.h"

#include <c10/util/Exception.h>
#include <unistd.h>

#include <atomic>
#include <mutex>
#include <sstream>

#include "log.h"

namespace stand_in {
namespace {

struct Gpu {
  int number;
  int64_t capacity;
};

Gpu devices[kMostDevices];
int device_count = 0;
std::atomic<int> driver_pid = 0;
std::atomic<bool> contexts[kMostDevices];
thread_local int selected = 0;

std::vector<int> numbers_in(const char* variable, const char* otherwise) {
  const char* value = getenv(variable);
  std::stringstream text(value ? value : otherwise);
  std::vector<int> numbers;
  for (std::string word; std::getline(text, word, ',');) numbers.push_back(atoi(word.c_str()));
  return numbers;
}

}  // namespace

std::vector<int> listed_gpus() {
  const int count = std::min(numbers_in("STANDIN_GPUS", "0").at(0), kMostDevices);
  std::vector<int> listed;
  for (int number : numbers_in("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7")) {
    if (number < 0 || number >= count) break;  // CUDA ignores all entries from the first invalid one on
    listed.push_back(number);
  }
  return listed;
}

int start_driver() {
  static std::once_flag once;
  std::call_once(once, [] {
    driver_pid = getpid();
    if (getenv("STANDIN_DRIVER_ERROR")) return;
    const auto mebibytes = numbers_in("STANDIN_MIB", "16384");
    for (int number : listed_gpus()) {
      devices[device_count++] = {number, int64_t(mebibytes[number % mebibytes.size()]) << 20};
    }
  });
  return device_count;
}

bool has_started_driver() { return driver_pid != 0; }

bool is_bad_fork() { return has_started_driver() && driver_pid != getpid(); }

int gpu_of(int device) {
  TORCH_CHECK(0 <= device && device < start_driver(), "CUDA error: invalid device ordinal");
  return devices[device].number;
}

int64_t capacity_of(int device) {
  gpu_of(device);
  return devices[device].capacity;
}

void use_context(int device) {
  gpu_of(device);
  TORCH_CHECK(!is_bad_fork(), "CUDA error: initialization error");
  if (!contexts[device].exchange(true)) log_event("context", device, "");
}

bool has_context(int device) { return contexts[device]; }

void select_device(int device) { selected = device_or_selected(device); }

int device_or_selected(int device) { return device < 0 ? selected : device; }

}  // namespace stand_in
