#include "timeline.h"

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <list>
#include <mutex>
#include <set>
#include <thread>

#include "gpus.h"
#include "log.h"

namespace stand_in {
namespace {

struct Use {
  int64_t stream;
  int64_t tick;
  Access access;
};

struct Action {
  int64_t stream;
  int64_t tick;
  std::function<void()> call;
};

struct Timeline {
  std::recursive_mutex mutex;  // recursive, because an action may free memory
  std::condition_variable_any unblocked;
  Point host;  // the work that the host has seen complete
  std::map<int64_t, Point> ends;
  std::set<Blocker> blockers;
  std::list<Action> actions;
  std::map<const void*, std::vector<Use>> uses;
};

Timeline& timeline = *new Timeline;  // never destroyed, because tensors are freed until the process ends
std::atomic<bool> has_launched_since_wait[kMostDevices];
std::atomic<int> sync_debug_mode = 0;
thread_local int64_t selected_streams[kMostDevices] = {};

double now() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }

int64_t key_of(c10::Stream stream) { return stream.id() * kMostDevices + stream.device_index(); }

// Needs the mutex. What the host has seen complete precedes all that it launches later.
Point& growing_end_of(c10::Stream stream) {
  Point& end = timeline.ends[key_of(stream)];
  timeline.host.time = now();
  end.join(timeline.host);
  return end;
}

// Needs the mutex.
int64_t next_tick(c10::Stream stream) {
  has_launched_since_wait[stream.device_index()] = true;
  return ++growing_end_of(stream).ticks[key_of(stream)];
}

// Needs the mutex.
bool is_blocked(const Point& point) {
  auto is_before = [&](const Blocker& blocker) { return blocker.second <= point.ticks_of(blocker.first); };
  return std::ranges::any_of(timeline.blockers, is_before);
}

void show_to_host(const Point& point) {
  run_actions_before(point);
  std::lock_guard lock(timeline.mutex);
  timeline.host.join(point);
}

bool conflict(const Access& one, const Access& other) {
  return (one.writes || other.writes) && one.begin < other.end && other.begin < one.end;
}

}  // namespace

int64_t Point::ticks_of(int64_t stream) const {
  auto found = ticks.find(stream);
  return found == ticks.end() ? 0 : found->second;
}

void Point::join(const Point& other) {
  for (auto [stream, tick] : other.ticks) ticks[stream] = std::max(ticks[stream], tick);
  time = std::max(time, other.time);
}

// ---- streams

c10::Stream current_stream(int device) {
  device = device_or_selected(device);
  return c10::Stream(c10::Stream::UNSAFE, c10::Device(kCuda, device), selected_streams[device]);
}

void select_stream(c10::Stream stream) { selected_streams[stream.device_index()] = stream.id(); }

Point end_of(c10::Stream stream) {
  std::lock_guard lock(timeline.mutex);
  return growing_end_of(stream);
}

Point end_of_device(int device) {
  std::lock_guard lock(timeline.mutex);
  Point all;
  for (const auto& [stream, end] : timeline.ends) {
    if (stream % kMostDevices == device) all.join(end);
  }
  return all;
}

void wait_on_stream(c10::Stream stream, const Point& point) {
  std::lock_guard lock(timeline.mutex);
  growing_end_of(stream).join(point);
}

void keep_busy(c10::Stream stream, double seconds) {
  std::lock_guard lock(timeline.mutex);
  next_tick(stream);
  growing_end_of(stream).time += seconds;
}

Blocker block(c10::Stream stream) {
  std::lock_guard lock(timeline.mutex);
  return *timeline.blockers.emplace(key_of(stream), next_tick(stream)).first;
}

void unblock(Blocker blocker) {
  std::lock_guard lock(timeline.mutex);
  timeline.blockers.erase(blocker);
  timeline.unblocked.notify_all();
}

void on_completion(c10::Stream stream, std::function<void()> action) {
  std::lock_guard lock(timeline.mutex);
  timeline.actions.push_back({key_of(stream), next_tick(stream), std::move(action)});
}

void run_actions_before(const Point& point) {
  std::list<Action> due;  // outlives the lock, because a tensor's destructor may need the interpreter's lock
  std::lock_guard lock(timeline.mutex);
  for (auto next = timeline.actions.begin(); next != timeline.actions.end();) {
    auto action = next++;
    if (action->tick <= point.ticks_of(action->stream)) due.splice(due.end(), timeline.actions, action);
  }
  for (auto& action : due) action.call();
}

// ---- the host

bool query(const Point& point) {
  {
    std::lock_guard lock(timeline.mutex);
    if (point.time > now() || is_blocked(point)) return false;
  }
  show_to_host(point);
  return true;
}

void synchronize(const Point& point) {
  std::this_thread::sleep_for(std::chrono::duration<double>(point.time - now()));
  {
    std::unique_lock lock(timeline.mutex);
    timeline.unblocked.wait(lock, [&] { return !is_blocked(point); });
  }
  show_to_host(point);
}

void log_wait(int device, const std::string& reason) {
  if (has_launched_since_wait[device].exchange(false)) log_event("sync", device, reason);
}

void synchronize_stream(c10::Stream stream, const std::string& reason) {
  use_context(stream.device_index());
  TORCH_CHECK(sync_debug_mode != 2, "called a synchronizing CUDA operation");
  log_wait(stream.device_index(), reason);
  synchronize(end_of(stream));
}

void set_sync_debug_mode(int mode) { sync_debug_mode = mode; }

// ---- races

void launch(c10::Stream stream, const Access& access) {
  use_context(stream.device_index());
  std::string rival;
  {
    std::lock_guard lock(timeline.mutex);
    const Point& end = growing_end_of(stream);
    auto& uses = timeline.uses[access.allocation];
    for (const Use& use : uses) {
      if (use.tick > end.ticks_of(use.stream) && conflict(use.access, access)) rival = use.access.operation;
    }
    // An earlier use can be forgotten if it is complete, or if the new one would show every race that it shows.
    std::erase_if(uses, [&](const Use& use) {
      bool is_inside = access.begin <= use.access.begin && use.access.end <= access.end;
      bool is_weaker = access.writes || (use.stream == key_of(stream) && !use.access.writes);
      return use.tick <= timeline.host.ticks_of(use.stream) || (is_inside && is_weaker);
    });
    uses.push_back({key_of(stream), next_tick(stream), access});
  }
  if (!rival.empty()) log_event("race", stream.device_index(), access.operation + " during " + rival);
}

void forget_allocation(const void* allocation, c10::Stream owner, const std::vector<c10::Stream>& recorded) {
  std::lock_guard lock(timeline.mutex);
  const Point& end = growing_end_of(owner);
  for (const Use& use : timeline.uses[allocation]) {
    bool is_recorded = std::ranges::any_of(recorded, [&](c10::Stream one) { return key_of(one) == use.stream; });
    if (use.tick > end.ticks_of(use.stream) && !is_recorded) {
      std::string detail = "freed without record_stream during " + use.access.operation;
      log_event_without_caller("race", owner.device_index(), detail);
    }
  }
  timeline.uses.erase(allocation);
}

}  // namespace stand_in
