// Finds accesses to device memory that no event and no wait orders, although each kernel runs at its launch.
//
// Each stream has a vector clock. An event carries it to another stream, and a wait or a successful poll to
// the host, from which every later launch inherits it. Two unordered accesses to the same bytes are a race if
// one of them writes.
//
// Limits: all threads share the host's clock, host memory is not checked, and a strided tensor counts as all
// bytes from its first element to its last.
#pragma once

#include <cstddef>
#include <vector>

namespace stand_in {

// By the number of each stream, how many of its accesses come earlier.
using Clock = std::vector<long>;

enum class Access { READ, WRITE };

// Reports a fault if the access races with an earlier one. `name` says what makes it.
void check_access(int stream, const void* address, size_t bytes, Access access, const char* name);

// What an event that is recorded on the stream now comes after.
Clock read_clock(int stream);
void order_stream_after(int stream, const Clock& clock);
void order_host_after(const Clock& clock);
bool is_host_after(const Clock& clock);

}  // namespace stand_in
