#include "races.h"

#include <algorithm>
#include <cstdint>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <utility>

#include "runtime.h"

namespace stand_in {
namespace {

struct Visit {
  uintptr_t end;
  long tick;
  const std::string* name;
};

// A stream's last read or last write of each byte, as disjoint ranges by their starts.
// Whatever follows the last one also follows the stream's earlier ones.
class Visits {
 public:
  void add(uintptr_t start, Visit visit) {
    split(start);
    split(visit.end);
    ranges.erase(ranges.lower_bound(start), ranges.lower_bound(visit.end));
    ranges[start] = visit;
  }

  // Returns one within the range that came after `tick`, or null.
  const Visit* find_later(uintptr_t start, uintptr_t end, long tick) const {
    auto range = ranges.upper_bound(start);
    if (range != ranges.begin()) range--;
    for (; range != ranges.end() && range->first < end; range++) {
      if (range->second.end > start && range->second.tick > tick) return &range->second;
    }
    return nullptr;
  }

 private:
  void split(uintptr_t address) {
    auto next = ranges.lower_bound(address);
    if (next == ranges.begin()) return;
    Visit& before = std::prev(next)->second;
    if (before.end <= address) return;
    ranges[address] = before;
    before.end = address;
  }

  std::map<uintptr_t, Visit> ranges;
};

struct History {
  Visits reads;
  Visits writes;
};

struct State {
  std::mutex mutex;
  Clock host;
  std::map<int, Clock> clocks;
  // Of the streams that have an access for which the host has not waited.
  std::map<int, History> histories;
  std::set<std::string> names;
  std::set<std::pair<const std::string*, const std::string*>> reported;
};
// Threads still use it while the process exits, so it is never destroyed.
State& state = *new State;

long read_tick(const Clock& clock, size_t stream) { return stream < clock.size() ? clock[stream] : 0; }

void advance(Clock& clock, const Clock& other) {
  clock.resize(std::max(clock.size(), other.size()));
  for (size_t stream = 0; stream < other.size(); stream++) clock[stream] = std::max(clock[stream], other[stream]);
}

// The caller holds the mutex.
Clock& update_clock(int stream) {
  Clock& clock = state.clocks[stream];
  clock.resize(std::max<size_t>(clock.size(), stream + 1));
  advance(clock, state.host);
  return clock;
}

}  // namespace

void check_access(int stream, const void* address, size_t bytes, Access access, const char* name) {
  if (!bytes || find_device(address) < 0) return;
  std::lock_guard lock(state.mutex);
  Clock& clock = update_clock(stream);
  auto start = reinterpret_cast<uintptr_t>(address);
  Visit visit = {start + bytes, ++clock[stream], &*state.names.insert(name).first};
  bool is_write = access == Access::WRITE;

  auto check = [&](const Visits& earlier, int other, const char* verb) {
    const Visit* found = earlier.find_later(start, visit.end, read_tick(clock, other));
    if (!found || !state.reported.emplace(found->name, visit.name).second) return;
    report_fault("Race between streams: %s %s memory that %s %s on another stream, and nothing orders the two.", name,
                 is_write ? "writes" : "reads", found->name->c_str(), verb);
  };
  for (auto& [other, history] : state.histories) {
    if (other == stream) continue;
    check(history.writes, other, "writes");
    if (is_write) check(history.reads, other, "reads");
  }
  History& own = state.histories[stream];
  (is_write ? own.writes : own.reads).add(start, visit);
}

Clock read_clock(int stream) {
  std::lock_guard lock(state.mutex);
  return update_clock(stream);
}

void order_stream_after(int stream, const Clock& clock) {
  std::lock_guard lock(state.mutex);
  advance(state.clocks[stream], clock);
}

void order_host_after(const Clock& clock) {
  std::lock_guard lock(state.mutex);
  advance(state.host, clock);
  std::erase_if(state.histories, [](auto& entry) {
    int stream = entry.first;
    return read_tick(state.host, stream) >= state.clocks[stream][stream];
  });
}

bool is_host_after(const Clock& clock) {
  std::lock_guard lock(state.mutex);
  for (size_t stream = 0; stream < clock.size(); stream++) {
    if (clock[stream] > read_tick(state.host, stream)) return false;
  }
  return true;
}

}  // namespace stand_in
