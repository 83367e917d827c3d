// The order of the work on all streams, and what the host knows about it.
//
// A kernel computes its values when it is launched. Only its completion is late: a stream is busy for a time, or until
// a blocker ends. Vector clocks tell whether two uses of the same memory have an order.
#pragma once

#include <c10/core/Stream.h>

#include <functional>
#include <map>
#include <string>
#include <vector>

namespace stand_in {

// A point in the work of all streams.
struct Point {
  std::map<int64_t, int64_t> ticks;  // for each stream, the number of its operations before this point
  double time = 0;                   // on the monotonic clock; the point is not reached earlier

  int64_t ticks_of(int64_t stream) const;
  void join(const Point& other);
};

// A kernel's use of a range of memory.
struct Access {
  const void* allocation;
  const char* begin;
  const char* end;
  bool writes;
  std::string operation;
};

// ---- streams

c10::Stream current_stream(int device = -1);
void select_stream(c10::Stream stream);
Point end_of(c10::Stream stream);
Point end_of_device(int device);
void wait_on_stream(c10::Stream stream, const Point& point);
void keep_busy(c10::Stream stream, double seconds);

// Work of unknown length, such as an all-reduce that waits for a peer. No later point is reached before `unblock`.
using Blocker = std::pair<int64_t, int64_t>;
Blocker block(c10::Stream stream);
void unblock(Blocker blocker);

// Calls `action` as soon as the host, or a later copy, may rely on the present work of a stream.
void on_completion(c10::Stream stream, std::function<void()> action);
void run_actions_before(const Point& point);

// ---- the host

// Returns whether a point is reached, without waiting.
bool query(const Point& point);
void synchronize(const Point& point);
// Logs that the host waits for a device, unless it has launched nothing since its last wait.
void log_wait(int device, const std::string& reason);
// Logs the wait too, and fails in torch's mode for debugging such waits.
void synchronize_stream(c10::Stream stream, const std::string& reason);
void set_sync_debug_mode(int mode);

// ---- races

// Launches a kernel's access, and logs a race if that of another stream is not ordered before it.
void launch(c10::Stream stream, const Access& access);
// Logs a race if freed memory, which its `owner` may use again at once, is in use on a stream that is not `recorded`.
void forget_allocation(const void* allocation, c10::Stream owner, const std::vector<c10::Stream>& recorded);

}  // namespace stand_in
