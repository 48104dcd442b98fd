// The parts of CUDA's driver API and of NVML that torch uses to find devices and their contexts.
#include <dlfcn.h>

#include <atomic>
#include <cstdint>
#include <cstdio>
#include <cstring>
#include <utility>

#include "runtime.h"

using namespace stand_in;

// A context's handle is its device's index plus one. The driver's error codes are the runtime's.
static void* to_context(int device) { return reinterpret_cast<void*>(intptr_t{device} + 1); }

// Each function that the stand-in lacks gets one of its own, which names it when it is called.
constexpr size_t MAX_MISSING = 128;
static const char* missing_names[MAX_MISSING];

template <size_t index>
static void report_missing() {
  fail("%s is not supported.", missing_names[index]);
}

template <size_t... indices>
static void* create_missing_function(const char* name, std::index_sequence<indices...>) {
  static void (*const functions[])() = {report_missing<indices>...};
  static std::atomic<size_t> count;
  size_t index = count++;
  if (index >= MAX_MISSING) fail("Over %zu functions of the driver are missing.", MAX_MISSING);
  missing_names[index] = strdup(name);
  return reinterpret_cast<void*>(functions[index]);
}

extern "C" {

int cuInit(unsigned) { return start_driver(); }

int cuDriverGetVersion(int* version) { return cudaDriverGetVersion(version); }

int cuDeviceGet(int* device, int index) {
  *device = index;
  return 0;
}

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = has_context(device);
  return 0;
}

int cuDevicePrimaryCtxRetain(void** context, int device) {
  *context = to_context(device);
  return create_context(device);
}

int cuCtxGetCurrent(void** context) {
  *context = has_context(current_device()) ? to_context(current_device()) : nullptr;
  return 0;
}

int cuCtxSetCurrent(void* context) {
  if (context) current_device() = reinterpret_cast<intptr_t>(context) - 1;
  return 0;
}

// The driver's log of errors stays empty.
int cuLogsRegisterCallback(void*, void*, void** handle) {
  *handle = nullptr;
  return 0;
}

int cuLogsUnregisterCallback(void*) { return 0; }

// torch looks up all functions that it may need at once, and requires most of them.
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (!*function) *function = create_missing_function(name, std::make_index_sequence<MAX_MISSING>());
  if (result) *result = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

// NVML does not start the driver, and ignores CUDA_VISIBLE_DEVICES.
int nvmlInit() { return 0; }
int nvmlInit_v2() { return 0; }

int nvmlDeviceGetCount_v2(unsigned* count) {
  *count = read_setting("CUDA_STAND_IN_GPUS", 0);
  return 0;
}

// With UUIDs in CUDA_VISIBLE_DEVICES, torch asks for those of all GPUs. A handle is a GPU's index plus one.
int nvmlDeviceGetHandleByIndex_v2(unsigned index, intptr_t* device) {
  *device = index + 1;
  return 0;
}

int nvmlDeviceGetUUID(intptr_t device, char* uuid, unsigned length) {
  snprintf(uuid, length, "%s", format_uuid(device - 1).c_str());
  return 0;
}

// After running out of memory, torch asks which other processes use the GPU.
int nvmlDeviceGetHandleByPciBusId_v2(const char*, void** device) {
  *device = nullptr;
  return 0;
}

int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count, void*) {
  *count = 0;
  return 0;
}

}  // extern "C"
