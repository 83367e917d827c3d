#include "log.h"

#include <fcntl.h>
#include <unistd.h>

#include <cstdlib>
#include <tuple>

namespace stand_in {

std::string (*describe_caller)() = nullptr;

namespace {

void append(const std::string& kind, int device, const std::string& detail, bool with_caller) {
  const char* path = getenv("STANDIN_LOG");
  if (!path) return;
  int file = open(path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
  std::string caller = with_caller && describe_caller ? describe_caller() : "";
  std::string line =
      std::to_string(getpid()) + "\t" + kind + "\t" + std::to_string(device) + "\t" + detail + "\t" + caller + "\n";
  std::ignore = write(file, line.data(), line.size());  // in one call, so that the lines of processes do not mix
  close(file);
}

}  // namespace

void log_event(const std::string& kind, int device, const std::string& detail) { append(kind, device, detail, true); }

void log_event_without_caller(const std::string& kind, int device, const std::string& detail) {
  append(kind, device, detail, false);
}

}  // namespace stand_in
