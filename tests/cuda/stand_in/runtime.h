// What the stand-in's NCCL and driver need from its CUDA runtime.
#pragma once

#include <cuda_runtime_api.h>

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "races.h"

namespace stand_in {

// A copy or a collective on a stream. The runtime's mutex guards both fields.
struct Operation {
  bool is_done = false;
  // Writes the result of a copy to pinned memory, once the host has learned that it is done.
  std::function<void()> deliver;
};
using Operations = std::vector<std::shared_ptr<Operation>>;

long read_setting(const char* name, long fallback);
// Prints a line, and appends it to the file CUDA_STAND_IN_FAULTS. `fail` also ends the process.
void report_fault(const char* format, ...) __attribute__((format(printf, 1, 2)));
[[noreturn]] void fail(const char* format, ...) __attribute__((format(printf, 1, 2)));

cudaError_t start_driver();
cudaError_t create_context(int device);
bool has_context(int device);
int count_devices();
int& current_device();
// Equal in two processes if they mean the same GPU, whatever their CUDA_VISIBLE_DEVICES.
int identify_gpu(int device);
// `gpu` counts all of the machine's GPUs, as NVML does.
std::string format_uuid(int gpu);

// The device that owns an address, or -1 for host memory.
int find_device(const void* address);
char* to_host_address(const void* address);
void fill_with_garbage(char* memory, size_t bytes);

int find_stream_device(cudaStream_t stream);
// `device` decides which default stream is meant.
int find_stream_number(cudaStream_t stream, int device = current_device());
Operations list_operations(cudaStream_t stream);
// Runs `work` in a thread once `earlier` are done. The stream's later operations wait for it.
std::shared_ptr<Operation> launch(cudaStream_t stream, Operations earlier, std::function<void()> work);
void wait_until_done(const Operations& operations);
// Meanwhile, polls of this device block.
void wait_until_idle(int device);

}  // namespace stand_in
