// CUDA's runtime API on host memory. The behavior follows NVIDIA's "CUDA Runtime API" reference.
//
// Where that leaves a choice, this takes the one that exposes a wrong program:
// - New memory holds garbage, and the host cannot dereference a device address.
// - An asynchronous copy reaches pinned memory only when the host has waited for it, or has polled it.
// - cudaFree waits for all work on the device.
// - A poll blocks while another thread waits for the whole device, as torch has seen (pytorch/pytorch#101463).
// - The first poll of an event fails unless the host has waited for it, so no program can count on being fast.
#include "runtime.h"

#include <fcntl.h>
#include <signal.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <sstream>
#include <string>
#include <thread>
#include <utility>

namespace stand_in {
namespace {

constexpr int MAX_DEVICES = 16;
constexpr int HOST = -1;
// A device address is its host address with this bit set, which no process can map.
constexpr uintptr_t DEVICE_BIT = uintptr_t{1} << 60;

struct Block {
  size_t bytes;
  int device;
};

struct Stream {
  int device;
  int number;
  Operations operations;
};

// All that a stream had queued at some moment.
struct Position {
  int device;
  Operations operations;
  Clock clock;
};

struct Event {
  Position position;
  bool was_polled = false;
};

// The order is that of `Counts` in __init__.py.
struct Counts {
  std::atomic<long> waits, polls, copies_to_device, bytes_to_device, copies_to_host, bytes_to_host;
};

// Threads still use these while the process exits, so they are never destroyed.
std::mutex& mutex = *new std::mutex;
std::condition_variable& operation_ended = *new std::condition_variable;
std::map<char*, Block>& blocks = *new std::map<char*, Block>;
// The first are the devices' default streams.
std::deque<Stream>& streams = *[] {
  auto* all = new std::deque<Stream>;
  for (int device = 0; device < MAX_DEVICES; device++) all->push_back({device, device, {}});
  return all;
}();

size_t allocated_bytes[MAX_DEVICES];
int device_waits[MAX_DEVICES];
Counts counts;
std::atomic<int> context_mask;
std::atomic<pid_t> driver_process;
std::atomic<cudaError_t> lasting_error;
thread_local cudaError_t last_error = cudaSuccess;
// torch follows each blocking copy with a synchronization. The two are one wait.
thread_local bool has_waited_for_copy = false;

cudaError_t record_error(cudaError_t error) {
  last_error = error;
  return error;
}

#define CHECK(call) \
  if (cudaError_t error = (call)) return record_error(error)

// An entry is an index, or as much of a UUID as tells it from the others. Returns -1 if it names no device.
int find_gpu(const std::string& entry, int installed) {
  if (!entry.starts_with("GPU-")) {
    char* end;
    long gpu = strtol(entry.c_str(), &end, 10);
    return end != entry.c_str() && gpu >= 0 && gpu < installed ? gpu : -1;
  }
  std::vector<int> matches;
  for (int gpu = 0; gpu < installed; gpu++) {
    if (format_uuid(gpu).starts_with(entry)) matches.push_back(gpu);
  }
  return matches.size() == 1 ? matches[0] : -1;
}

// "Device Enumeration": the list ends at the first entry that names no device.
std::vector<int> list_visible_gpus() {
  int installed = read_setting("CUDA_STAND_IN_GPUS", 0);
  std::vector<int> gpus;
  const char* visible = getenv("CUDA_VISIBLE_DEVICES");
  if (!visible) {
    for (int gpu = 0; gpu < installed; gpu++) gpus.push_back(gpu);
    return gpus;
  }
  std::istringstream entries(visible);
  for (std::string entry; std::getline(entries, entry, ',');) {
    int gpu = find_gpu(entry, installed);
    if (gpu < 0) break;
    gpus.push_back(gpu);
  }
  return gpus;
}

// The driver reads the variable once, when it starts.
const std::vector<int>& visible_gpus() {
  static const auto& gpus = *new std::vector<int>(list_visible_gpus());
  return gpus;
}

// It differs between machines, and is one less than the first byte of the GPU's UUID.
int number_gpu(int gpu) { return read_setting("CUDA_STAND_IN_MACHINE", 0) * MAX_DEVICES + gpu; }

size_t total_bytes() { return read_setting("CUDA_STAND_IN_MEMORY_BYTES", 16l << 30); }

// The caller holds the mutex.
Stream& find_stream(cudaStream_t handle, int device = current_device()) {
  bool is_default = !handle || handle == cudaStreamLegacy || handle == cudaStreamPerThread;
  return is_default ? streams[device] : *reinterpret_cast<Stream*>(handle);
}

bool are_done(const Operations& operations) {
  return std::all_of(operations.begin(), operations.end(), [](auto& one) { return one->is_done; });
}

// The caller holds the mutex.
Operations& drop_finished(Operations& operations) {
  std::erase_if(operations, [](auto& one) { return one->is_done && !one->deliver; });
  return operations;
}

Position read_position(cudaStream_t stream) {
  return {find_stream_device(stream), list_operations(stream), read_clock(find_stream_number(stream))};
}

// Returns the operations for which it has waited.
Operations wait_for_device(int device) {
  std::unique_lock lock(mutex);
  Operations operations;
  std::vector<Clock> clocks;
  for (Stream& stream : streams) {
    if (stream.device != device) continue;
    Operations& queued = drop_finished(stream.operations);
    operations.insert(operations.end(), queued.begin(), queued.end());
    clocks.push_back(read_clock(stream.number));
  }
  device_waits[device]++;
  operation_ended.wait(lock, [&] { return are_done(operations); });
  device_waits[device]--;
  operation_ended.notify_all();
  for (Clock& clock : clocks) order_host_after(clock);
  return operations;
}

void deliver(const Operations& operations) {
  std::lock_guard lock(mutex);
  for (auto& operation : operations) {
    if (operation->deliver) std::exchange(operation->deliver, nullptr)();
  }
}

void count_wait() {
  if (!std::exchange(has_waited_for_copy, false)) counts.waits++;
}

cudaError_t synchronize(const Position& position) {
  count_wait();
  wait_until_done(position.operations);
  order_host_after(position.clock);
  deliver(position.operations);
  CHECK(lasting_error);
  return cudaSuccess;
}

cudaError_t query(const Position& position, bool is_early = false) {
  CHECK(lasting_error);
  counts.polls++;
  {
    std::unique_lock lock(mutex);
    operation_ended.wait(lock, [&] { return !device_waits[position.device]; });
    if (is_early || !are_done(position.operations)) return cudaErrorNotReady;
  }
  order_host_after(position.clock);
  deliver(position.operations);
  return cudaSuccess;
}

// Runs `work` in stream order, without blocking the host.
std::shared_ptr<Operation> enqueue(cudaStream_t stream, std::function<void()> work) {
  Operations earlier = list_operations(stream);
  std::unique_lock lock(mutex);
  bool is_idle = are_done(earlier);
  lock.unlock();
  if (!is_idle) return launch(stream, earlier, work);
  work();
  auto finished = std::make_shared<Operation>();
  finished->is_done = true;
  return finished;
}

const Block* find_block(const void* address) {
  char* wanted = const_cast<char*>(static_cast<const char*>(address));
  std::lock_guard lock(mutex);
  auto next = blocks.upper_bound(wanted);
  if (next == blocks.begin()) return nullptr;
  auto& [start, block] = *std::prev(next);
  return wanted < start + block.bytes ? &block : nullptr;
}

cudaError_t allocate(void** address, size_t bytes, int device) {
  CHECK(create_context(current_device()));
  *address = nullptr;
  if (!bytes) return cudaSuccess;
  std::lock_guard lock(mutex);
  if (device != HOST && allocated_bytes[device] + bytes > total_bytes()) {
    return record_error(cudaErrorMemoryAllocation);
  }
  void* memory = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) return record_error(cudaErrorMemoryAllocation);
  fill_with_garbage(static_cast<char*>(memory), bytes);
  if (device != HOST) {
    allocated_bytes[device] += bytes;
    memory = reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(memory) | DEVICE_BIT);
  }
  blocks[static_cast<char*>(memory)] = {bytes, device};
  *address = memory;
  return cudaSuccess;
}

cudaError_t release(void* address) {
  CHECK(cudaDeviceSynchronize());
  if (!address) return cudaSuccess;
  std::lock_guard lock(mutex);
  auto found = blocks.find(static_cast<char*>(address));
  if (found == blocks.end()) return record_error(cudaErrorInvalidValue);
  auto [bytes, device] = found->second;
  if (device != HOST) allocated_bytes[device] -= bytes;
  munmap(to_host_address(address), bytes);
  blocks.erase(found);
  return cudaSuccess;
}

void copy_to_device(char* target, const char* source, size_t bytes, cudaStream_t stream) {
  counts.copies_to_device++;
  counts.bytes_to_device += bytes;
  if (!find_block(source)) {  // Pageable memory is staged before the call returns.
    enqueue(stream, [target, staged = std::string(source, bytes)] {
      memcpy(target, staged.data(), staged.size());
    });
    return;
  }
  // An earlier copy on this stream may have written the source.
  enqueue(stream, [=, earlier = list_operations(stream)] {
    deliver(earlier);
    memcpy(target, source, bytes);
  });
}

void copy_to_host(char* target, const char* source, size_t bytes, cudaStream_t stream) {
  counts.copies_to_host++;
  counts.bytes_to_host += bytes;
  if (!find_block(target)) {  // A copy to pageable memory returns once it is complete.
    synchronize(read_position(stream));
    memcpy(target, source, bytes);
    has_waited_for_copy = true;
    return;
  }
  auto staged = std::make_shared<std::string>();
  auto copy = enqueue(stream, [=] { staged->assign(source, bytes); });
  std::lock_guard lock(mutex);
  copy->deliver = [=] { memcpy(target, staged->data(), bytes); };
  Operations& queued = find_stream(stream).operations;
  if (!std::count(queued.begin(), queued.end(), copy)) queued.push_back(copy);
}

void write_fault(const char* format, va_list arguments) {
  char text[1024];
  vsnprintf(text, sizeof text, format, arguments);
  fprintf(stderr, "CUDA stand-in: %s\n", text);
  if (const char* path = getenv("CUDA_STAND_IN_FAULTS")) {
    int file = open(path, O_WRONLY | O_APPEND | O_CLOEXEC);
    dprintf(file, "Process %d: %s\n", getpid(), text);
    close(file);
  }
}

}  // namespace

long read_setting(const char* name, long fallback) {
  const char* value = getenv(name);
  return value ? atol(value) : fallback;
}

void report_fault(const char* format, ...) {
  va_list arguments;
  va_start(arguments, format);
  write_fault(format, arguments);
  va_end(arguments);
}

void fail(const char* format, ...) {
  va_list arguments;
  va_start(arguments, format);
  write_fault(format, arguments);
  abort();
}

// As the real driver does, this starts a thread, and does not work in a child that is forked later.
cudaError_t start_driver() {
  pid_t not_started = 0;
  if (driver_process.compare_exchange_strong(not_started, getpid())) {
    std::thread([] {
      sigset_t all;
      sigfillset(&all);
      pthread_sigmask(SIG_BLOCK, &all, nullptr);
      for (;;) pause();
    }).detach();
  }
  if (driver_process != getpid()) return cudaErrorInitializationError;
  return visible_gpus().empty() ? cudaErrorNoDevice : cudaSuccess;
}

cudaError_t create_context(int device) {
  if (cudaError_t error = start_driver()) return error;
  context_mask |= 1 << device;
  return lasting_error;
}

bool has_context(int device) { return context_mask >> device & 1; }

int count_devices() { return visible_gpus().size(); }

int& current_device() {
  thread_local int device = 0;
  return device;
}

int identify_gpu(int device) { return number_gpu(visible_gpus()[device]); }

std::string format_uuid(int gpu) {
  char text[48];
  snprintf(text, sizeof text, "GPU-%02x000000-0000-0000-0000-000000000000", 1 + number_gpu(gpu));
  return text;
}

int find_device(const void* address) {
  const Block* block = find_block(address);
  return block ? block->device : HOST;
}

char* to_host_address(const void* address) {
  return reinterpret_cast<char*>(reinterpret_cast<uintptr_t>(address) & ~DEVICE_BIT);
}

// Bytes of 0xff are NaN, which even a saturating function passes on. Those of 0x71 are a large finite number,
// which passes a test for NaN. They alternate after the width of the widest type.
void fill_with_garbage(char* memory, size_t bytes) {
  size_t filled = std::min<size_t>(bytes, 16);
  for (size_t index = 0; index < filled; index++) memory[index] = index < 8 ? 0xff : 0x71;
  for (; filled < bytes; filled *= 2) memcpy(memory + filled, memory, std::min(filled, bytes - filled));
}

int find_stream_device(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  return find_stream(stream).device;
}

int find_stream_number(cudaStream_t stream, int device) {
  std::lock_guard lock(mutex);
  return find_stream(stream, device).number;
}

Operations list_operations(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  return drop_finished(find_stream(stream).operations);
}

std::shared_ptr<Operation> launch(cudaStream_t stream, Operations earlier, std::function<void()> work) {
  auto operation = std::make_shared<Operation>();
  std::lock_guard lock(mutex);
  find_stream(stream).operations.push_back(operation);
  std::thread([=] {
    wait_until_done(earlier);
    work();
    std::lock_guard lock(mutex);
    operation->is_done = true;
    operation_ended.notify_all();
  }).detach();
  return operation;
}

void wait_until_done(const Operations& operations) {
  std::unique_lock lock(mutex);
  operation_ended.wait(lock, [&] { return are_done(operations); });
}

void wait_until_idle(int device) { wait_for_device(device); }

}  // namespace stand_in

using namespace stand_in;

extern "C" {

// For kernels.py and the tests.

// Blocks until a kernel on this stream may run.
cudaError_t stand_in_begin_kernel(cudaStream_t stream, int device) {
  int before = std::exchange(current_device(), device);
  Operations earlier = list_operations(stream);
  current_device() = before;
  has_waited_for_copy = false;
  wait_until_done(earlier);
  return create_context(device);
}

void stand_in_check_access(cudaStream_t stream, int device, const void* address, size_t bytes, bool is_write,
                           const char* name) {
  check_access(find_stream_number(stream, device), address, bytes, is_write ? Access::WRITE : Access::READ, name);
}

int stand_in_count_device_waits(int device) {
  std::lock_guard lock(mutex);
  return device_waits[device];
}

void stand_in_read_counts(long* values) {
  for (auto* count : {&counts.waits, &counts.polls, &counts.copies_to_device, &counts.bytes_to_device,
                      &counts.copies_to_host, &counts.bytes_to_host}) {
    *values++ = *count;
  }
}

int stand_in_read_context_mask() { return context_mask; }

void stand_in_break_device() { lasting_error = cudaErrorECCUncorrectable; }

void stand_in_trigger_assertion() { lasting_error = cudaErrorAssert; }

// Errors.

cudaError_t cudaPeekAtLastError() { return lasting_error ? lasting_error.load() : last_error; }

cudaError_t cudaGetLastError() {
  cudaError_t error = cudaPeekAtLastError();
  last_error = cudaSuccess;
  return error;
}

// Devices.

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaGetDeviceCount(int* count) {
  *count = 0;
  CHECK(start_driver());
  *count = count_devices();
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
  CHECK(start_driver());
  *device = current_device();
  return cudaSuccess;
}

// Since CUDA 12, this also creates the device's context.
cudaError_t cudaSetDevice(int device) {
  CHECK(start_driver());
  if (device < 0 || device >= count_devices()) return record_error(cudaErrorInvalidDevice);
  current_device() = device;
  CHECK(create_context(device));
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  CHECK(start_driver());
  if (device < 0 || device >= count_devices()) return record_error(cudaErrorInvalidDevice);
  *properties = {};
  strcpy(properties->name, "Stand-in GPU");
  properties->uuid.bytes[0] = 1 + identify_gpu(device);
  properties->major = 8;
  properties->totalGlobalMem = total_bytes();
  properties->multiProcessorCount = 1;
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 1024;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) {
  *value = 0;
  return start_driver();
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = 0;
  return start_driver();
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return create_context(current_device());
}

cudaError_t cudaDeviceSynchronize() {
  CHECK(create_context(current_device()));
  count_wait();
  deliver(wait_for_device(current_device()));
  CHECK(lasting_error);
  return cudaSuccess;
}

// Memory.

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  CHECK(create_context(current_device()));
  *total = total_bytes();
  *free = *total - allocated_bytes[current_device()];
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** address, size_t bytes) { return allocate(address, bytes, current_device()); }
cudaError_t cudaMallocHost(void** address, size_t bytes) { return allocate(address, bytes, HOST); }
cudaError_t cudaHostAlloc(void** address, size_t bytes, unsigned) { return allocate(address, bytes, HOST); }
cudaError_t cudaFree(void* address) { return release(address); }
cudaError_t cudaFreeHost(void* address) { return release(address); }

cudaError_t cudaHostRegister(void* address, size_t bytes, unsigned) {
  CHECK(create_context(current_device()));
  if (find_block(address)) return record_error(cudaErrorHostMemoryAlreadyRegistered);
  std::lock_guard lock(mutex);
  blocks[static_cast<char*>(address)] = {bytes, HOST};
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* address) {
  CHECK(cudaDeviceSynchronize());
  std::lock_guard lock(mutex);
  if (!blocks.erase(static_cast<char*>(address))) return record_error(cudaErrorHostMemoryNotRegistered);
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  CHECK(start_driver());
  *attributes = {};
  if (const Block* block = find_block(address)) {
    attributes->type = block->device == HOST ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
    attributes->device = std::max(0, block->device);
  }
  return cudaSuccess;
}

// See "API synchronization behavior".
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t bytes, cudaMemcpyKind, cudaStream_t stream) {
  CHECK(create_context(current_device()));
  has_waited_for_copy = false;
  bool is_to_device = find_device(target) != HOST;
  bool is_from_device = find_device(source) != HOST;
  check_access(find_stream_number(stream), source, bytes, Access::READ, __func__);
  check_access(find_stream_number(stream), target, bytes, Access::WRITE, __func__);
  char* to = to_host_address(target);
  char* from = to_host_address(source);
  if (is_to_device && is_from_device) {
    enqueue(stream, [=] { memmove(to, from, bytes); });
  } else if (is_to_device) {
    copy_to_device(to, from, bytes, stream);
  } else if (is_from_device) {
    copy_to_host(to, from, bytes, stream);
  } else {
    memmove(to, from, bytes);
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t bytes, cudaMemcpyKind kind) {
  CHECK(cudaMemcpyAsync(target, source, bytes, kind, nullptr));
  bool stays_on_device = find_device(target) != HOST && find_device(source) != HOST;
  return stays_on_device ? cudaSuccess : cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemcpyPeerAsync(void* target, int, const void* source, int, size_t bytes, cudaStream_t stream) {
  return cudaMemcpyAsync(target, source, bytes, cudaMemcpyDefault, stream);
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t stream) {
  CHECK(create_context(current_device()));
  check_access(find_stream_number(stream), target, bytes, Access::WRITE, __func__);
  enqueue(stream, [=] { memset(to_host_address(target), value, bytes); });
  return cudaSuccess;
}

// Streams. torch creates only non-blocking ones, which do not synchronize with the default stream.

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* handle, unsigned, int) {
  CHECK(create_context(current_device()));
  std::lock_guard lock(mutex);
  streams.push_back({current_device(), static_cast<int>(streams.size()), {}});
  *handle = reinterpret_cast<cudaStream_t>(&streams.back());
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* handle, unsigned flags) {
  return cudaStreamCreateWithPriority(handle, flags, 0);
}

cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) {
  *priority = 0;
  return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  CHECK(create_context(find_stream_device(stream)));
  return synchronize(read_position(stream));
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  CHECK(create_context(find_stream_device(stream)));
  return query(read_position(stream));
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  *status = cudaStreamCaptureStatusNone;
  return create_context(find_stream_device(stream));
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*,
                                     cudaGraph_t*, const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

// CUDA graphs are not modelled.
cudaError_t cudaStreamBeginCapture(cudaStream_t, cudaStreamCaptureMode) {
  return record_error(cudaErrorStreamCaptureUnsupported);
}

// Events. An event is the position of its stream when it was recorded.

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  CHECK(create_context(current_device()));
  *event = reinterpret_cast<cudaEvent_t>(new Event{{current_device(), {}, {}}});
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete reinterpret_cast<Event*>(event);
  return cudaSuccess;
}

static Position read_event(cudaEvent_t event) {
  std::lock_guard lock(mutex);
  return reinterpret_cast<Event*>(event)->position;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  CHECK(lasting_error);
  Position position = read_position(stream);
  std::lock_guard lock(mutex);
  *reinterpret_cast<Event*>(event) = {position};
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  std::unique_lock lock(mutex);
  bool is_first = !std::exchange(reinterpret_cast<Event*>(event)->was_polled, true);
  lock.unlock();
  Position position = read_event(event);
  return query(position, is_first && !is_host_after(position.clock));
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) { return synchronize(read_event(event)); }

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t, cudaEvent_t end) {
  *milliseconds = 1;
  return query(read_event(end));
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  CHECK(lasting_error);
  Position awaited = read_event(event);
  order_stream_after(find_stream_number(stream), awaited.clock);
  std::lock_guard lock(mutex);
  Operations& queued = drop_finished(find_stream(stream).operations);
  for (auto& operation : drop_finished(awaited.operations)) {
    if (!std::count(queued.begin(), queued.end(), operation)) queued.push_back(operation);
  }
  return cudaSuccess;
}

}  // extern "C"
