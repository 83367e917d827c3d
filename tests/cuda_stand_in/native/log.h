// The file STANDIN_LOG, with one line for each event that a test may look for.
#pragma once

#include <string>

namespace stand_in {

// Returns the lines of Python that have caused the present call. It takes the interpreter's lock.
extern std::string (*describe_caller)();

// Appends process, kind, device, detail and caller, separated by tabs. Never call it while holding a mutex.
void log_event(const std::string& kind, int device, const std::string& detail);

// The same for places that must not take the interpreter's lock, such as the release of memory.
void log_event_without_caller(const std::string& kind, int device, const std::string& detail);

}  // namespace stand_in
