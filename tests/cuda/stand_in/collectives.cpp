// NCCL's collectives and messages. Each is a thread that runs in stream order, as a kernel would.
//
// After an abort, the user guide says, "nothing can be assumed about the completion or correctness of
// operations". Here an aborted collective writes garbage and completes, also on the ranks that did not abort.
// Ranks that call different collectives would hang or corrupt data. Here they end their processes.
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <string>
#include <utility>

#include "communicator.h"

using namespace stand_in;

namespace {

// A collective starts this late, so that a missing wait for it shows.
constexpr int DELAY_MICROSECONDS = 1000;

struct BFloat16 {
  uint16_t bits;

  BFloat16(float value) {
    uint32_t wide;
    memcpy(&wide, &value, sizeof wide);
    uint32_t rounded_to_even = (wide + 0x7fff + (wide >> 16 & 1)) >> 16;
    bits = value != value ? 0x7fc0 : rounded_to_even;
  }

  operator float() const {
    uint32_t wide = uint32_t{bits} << 16;
    float value;
    memcpy(&value, &wide, sizeof value);
    return value;
  }
};

size_t count_bytes(size_t count, ncclDataType_t type) {
  switch (type) {
    case ncclFloat16: case ncclBfloat16: return 2 * count;
    case ncclInt32: case ncclUint32: case ncclFloat32: return 4 * count;
    case ncclInt64: case ncclUint64: case ncclFloat64: return 8 * count;
    default: return count;
  }
}

// As in a ring, each partial result is rounded to the stored type.
template <class Stored, class Computed = Stored>
void reduce_slots_as(ncclComm* comm, char* output, size_t bytes, ncclRedOp_t op) {
  for (size_t index = 0; index < bytes / sizeof(Stored); index++) {
    auto read = [&](int rank) -> Computed { return reinterpret_cast<Stored*>(comm->peer(rank).slot)[index]; };
    Computed total = read(0);
    for (int rank = 1; rank < comm->size; rank++) {
      switch (op) {
        case ncclProd: total = Stored(total * read(rank)); break;
        case ncclMax: total = std::max(total, read(rank)); break;
        case ncclMin: total = std::min(total, read(rank)); break;
        default: total = Stored(total + read(rank));
      }
    }
    reinterpret_cast<Stored*>(output)[index] = Stored(op == ncclAvg ? total / comm->size : total);
  }
}

void reduce_slots(ncclComm* comm, char* output, size_t bytes, ncclDataType_t type, ncclRedOp_t op) {
  switch (type) {
    case ncclInt8: return reduce_slots_as<int8_t>(comm, output, bytes, op);
    case ncclUint8: return reduce_slots_as<uint8_t>(comm, output, bytes, op);
    case ncclInt32: return reduce_slots_as<int32_t>(comm, output, bytes, op);
    case ncclUint32: return reduce_slots_as<uint32_t>(comm, output, bytes, op);
    case ncclInt64: return reduce_slots_as<int64_t>(comm, output, bytes, op);
    case ncclUint64: return reduce_slots_as<uint64_t>(comm, output, bytes, op);
    case ncclFloat16: return reduce_slots_as<_Float16, float>(comm, output, bytes, op);
    case ncclBfloat16: return reduce_slots_as<BFloat16, float>(comm, output, bytes, op);
    case ncclFloat32: return reduce_slots_as<float>(comm, output, bytes, op);
    case ncclFloat64: return reduce_slots_as<double>(comm, output, bytes, op);
    default: fail("Reductions of type %d are not supported.", type);
  }
}

// One rank's part in one collective.
struct Kernel {
  ncclComm* comm;
  long number;
  std::string call;
  mutable long meetings = 0;

  bool has_any_aborted() const {
    auto has_aborted = [&](RankState& one) { return one.aborted_collectives >= number; };
    return std::any_of(&comm->peer(0), &comm->peer(0) + comm->size, has_aborted);
  }

  // Returns false if a rank aborts this collective first.
  bool meet() const {
    if (has_any_aborted()) return false;
    // Ranks leave an aborted collective after different numbers of meetings, so each collective counts its own.
    long meeting = (number << 32) + ++meetings;
    comm->own().last_kernel_meeting = meeting;
    comm->notify_peers();
    auto have_all_arrived = [&] {
      auto has_arrived = [&](RankState& one) { return one.last_kernel_meeting >= meeting; };
      return std::all_of(&comm->peer(0), &comm->peer(0) + comm->size, has_arrived);
    };
    return comm->wait_until([&] { return have_all_arrived() || has_any_aborted(); }) && have_all_arrived();
  }

  // Shows `input` to the peers in chunks. `read` gets each chunk's offset and size while the slots hold it.
  bool exchange(const char* input, size_t bytes, const std::function<void(size_t, size_t)>& read) const {
    for (size_t offset = 0; offset < bytes; offset += SLOT_BYTES) {
      size_t chunk_bytes = std::min(SLOT_BYTES, bytes - offset);
      if (input) memcpy(comm->own().slot, input + offset, chunk_bytes);
      snprintf(comm->own().call, sizeof comm->own().call, "%s", call.c_str());
      if (!meet()) return false;
      check_same_call();
      read(offset, chunk_bytes);
      if (!meet()) return false;
    }
    return true;
  }

  void check_same_call() const {
    for (int rank = 0; rank < comm->size; rank++) {
      std::string other = comm->peer(rank).call;
      if (other != call && !has_any_aborted()) {
        fail("Rank %d called %s, but rank %d called %s.", comm->rank, call.c_str(), rank, other.c_str());
      }
    }
  }
};

struct Buffer {
  const void* address;
  size_t bytes;
};

// Inside a group, operations follow only what their streams had when the group began.
thread_local int group_depth = 0;
thread_local std::vector<std::pair<cudaStream_t, Operations>> group_starts;

Operations list_earlier(cudaStream_t stream) {
  if (!group_depth) return list_operations(stream);
  for (auto& [known, operations] : group_starts) {
    if (known == stream) return operations;
  }
  return group_starts.emplace_back(stream, list_operations(stream)).second;
}

ncclResult_t check_launch(const char* call, ncclComm* comm, cudaStream_t stream, Buffer input, Buffer output) {
  comm->check_use(call);
  if (comm->is_aborted) return report(ncclInvalidUsage, "%s: the communicator was revoked", call);
  if (comm->state == ncclInProgress) return report(ncclInvalidArgument, "%s: the communicator is not ready", call);
  if (comm->state) return comm->state;
  if (create_context(comm->device)) return report(ncclUnhandledCudaError, "Cuda failure");
  if (stream && find_stream_device(stream) != comm->device) {
    return report(ncclUnhandledCudaError, "%s: the stream is on another device", call);
  }
  for (auto [address, bytes] : {input, output}) {
    if (bytes && find_device(address) != comm->device) {
      return report(ncclInvalidArgument, "%s: a buffer is not on device %d", call, comm->device);
    }
  }
  int number = find_stream_number(stream, comm->device);
  check_access(number, input.address, input.bytes, Access::READ, call);
  check_access(number, output.address, output.bytes, Access::WRITE, call);
  return ncclSuccess;
}

void launch_after(std::shared_ptr<Operation>& previous, ncclComm* comm, cudaStream_t stream, std::function<void()> work) {
  int before = std::exchange(current_device(), comm->device);  // It decides which default stream is meant.
  Operations earlier = list_earlier(stream);
  std::lock_guard lock(comm->launch_mutex);
  if (previous) earlier.push_back(previous);
  previous = launch(stream, earlier, work);
  current_device() = before;
}

ncclResult_t launch_collective(const char* name, int variant, Buffer input, Buffer output, size_t count, ncclComm* comm,
                               cudaStream_t stream, std::function<bool(const Kernel&)> run) {
  if (ncclResult_t error = check_launch(name, comm, stream, input, output)) return error;
  // NCCL_RUNTIME_CONNECT: by default the first collective connects the ranks, and so waits for them on the host.
  if (!std::exchange(comm->has_connected_transports, true) && read_setting("NCCL_RUNTIME_CONNECT", 1)) {
    if (comm->is_blocking && !comm->meet_on_host()) return report(ncclInternalError, "The communicator was aborted");
  }
  std::string call = std::string(name) + "(" + std::to_string(count) + " bytes, " + std::to_string(variant) + ")";
  Kernel kernel = {comm, ++comm->launched_collectives, call};
  launch_after(comm->last_collective, comm, stream, [=] {
    usleep(DELAY_MICROSECONDS);
    if (!run(kernel)) fill_with_garbage(to_host_address(output.address), output.bytes);
  });
  return ncclSuccess;
}

// With a root, only that rank gets the result.
ncclResult_t launch_reduction(const char* name, const void* send, void* receive, size_t count, ncclDataType_t type,
                              ncclRedOp_t op, bool gets_result, ncclComm* comm, cudaStream_t stream) {
  size_t bytes = count_bytes(count, type);
  Buffer output = {receive, gets_result ? bytes : 0};
  return launch_collective(name, 100 * type + op, {send, bytes}, output, bytes, comm, stream, [=](auto& kernel) {
    return kernel.exchange(to_host_address(send), bytes, [=](size_t offset, size_t chunk_bytes) {
      if (gets_result) reduce_slots(comm, to_host_address(receive) + offset, chunk_bytes, type, op);
    });
  });
}

void gather_slots(ncclComm* comm, void* receive, size_t rank_bytes, size_t offset, size_t chunk_bytes) {
  for (int rank = 0; rank < comm->size; rank++) {
    memcpy(to_host_address(receive) + rank * rank_bytes + offset, comm->peer(rank).slot, chunk_bytes);
  }
}

ncclResult_t launch_gather(const char* name, const void* send, void* receive, size_t bytes, bool gets_result,
                           ncclComm* comm, cudaStream_t stream) {
  Buffer output = {receive, gets_result ? bytes * comm->size : 0};
  return launch_collective(name, 0, {send, bytes}, output, bytes, comm, stream, [=](auto& kernel) {
    return kernel.exchange(to_host_address(send), bytes, [=](size_t offset, size_t chunk_bytes) {
      if (gets_result) gather_slots(comm, receive, bytes, offset, chunk_bytes);
    });
  });
}

// Exchanges each rank's part of `send` in turn, and calls `read` for this rank's.
bool exchange_parts(const Kernel& kernel, const void* send, size_t bytes, std::function<void(size_t, size_t)> read) {
  for (int rank = 0; rank < kernel.comm->size; rank++) {
    bool is_complete = kernel.exchange(to_host_address(send) + rank * bytes, bytes, [&](size_t offset, size_t chunk_bytes) {
      if (rank == kernel.comm->rank) read(offset, chunk_bytes);
    });
    if (!is_complete) return false;
  }
  return true;
}

}  // namespace

extern "C" {

ncclResult_t ncclGroupStart() {
  group_depth++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (!group_depth) return report(ncclInvalidUsage, "ncclGroupEnd: not in a group");
  if (!--group_depth) group_starts.clear();
  return ncclSuccess;
}

ncclResult_t ncclAllReduce(const void* send, void* receive, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) {
  return launch_reduction(__func__, send, receive, count, type, op, true, comm, stream);
}

ncclResult_t ncclReduce(const void* send, void* receive, size_t count, ncclDataType_t type, ncclRedOp_t op, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  return launch_reduction(__func__, send, receive, count, type, op, comm->rank == root, comm, stream);
}

ncclResult_t ncclAllGather(const void* send, void* receive, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
  return launch_gather(__func__, send, receive, count_bytes(count, type), true, comm, stream);
}

ncclResult_t ncclGather(const void* send, void* receive, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                        cudaStream_t stream) {
  return launch_gather(__func__, send, receive, count_bytes(count, type), comm->rank == root, comm, stream);
}

ncclResult_t ncclReduceScatter(const void* send, void* receive, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = count_bytes(count, type);
  Buffer input = {send, bytes * comm->size};
  return launch_collective(__func__, 100 * type + op, input, {receive, bytes}, bytes, comm, stream, [=](auto& kernel) {
    return exchange_parts(kernel, send, bytes, [=](size_t offset, size_t chunk_bytes) {
      reduce_slots(comm, to_host_address(receive) + offset, chunk_bytes, type, op);
    });
  });
}

ncclResult_t ncclAlltoAll(const void* send, void* receive, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t stream) {
  size_t bytes = count_bytes(count, type);
  size_t all_bytes = bytes * comm->size;
  return launch_collective(__func__, 0, {send, all_bytes}, {receive, all_bytes}, bytes, comm, stream, [=](auto& kernel) {
    return exchange_parts(kernel, send, bytes, [=](size_t offset, size_t chunk_bytes) {
      gather_slots(comm, receive, bytes, offset, chunk_bytes);
    });
  });
}

ncclResult_t ncclBroadcast(const void* send, void* receive, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = count_bytes(count, type);
  Buffer input = comm->rank == root ? Buffer{send, bytes} : Buffer{nullptr, 0};
  return launch_collective(__func__, root, input, {receive, bytes}, bytes, comm, stream, [=](auto& kernel) {
    return kernel.exchange(to_host_address(input.address), bytes, [=](size_t offset, size_t chunk_bytes) {
      memcpy(to_host_address(receive) + offset, comm->peer(root).slot, chunk_bytes);
    });
  });
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

ncclResult_t ncclSend(const void* send, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  size_t bytes = count_bytes(count, type);
  if (ncclResult_t error = check_launch(__func__, comm, stream, {send, bytes}, {})) return error;
  launch_after(comm->last_send[peer], comm, stream, [=] {
    for (size_t offset = 0; offset < bytes; offset += SLOT_BYTES) {
      memcpy(comm->own().messages[peer], to_host_address(send) + offset, std::min(SLOT_BYTES, bytes - offset));
      long chunk = ++comm->own().sent[peer];
      comm->notify_peers();
      if (!comm->wait_until([&] { return comm->peer(peer).received[comm->rank] >= chunk; })) return;
    }
  });
  return ncclSuccess;
}

ncclResult_t ncclRecv(void* receive, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  size_t bytes = count_bytes(count, type);
  if (ncclResult_t error = check_launch(__func__, comm, stream, {}, {receive, bytes})) return error;
  launch_after(comm->last_receive[peer], comm, stream, [=] {
    RankState& sender = comm->peer(peer);
    for (size_t offset = 0; offset < bytes; offset += SLOT_BYTES) {
      if (!comm->wait_until([&] { return sender.sent[comm->rank] > comm->own().received[peer]; })) return;
      memcpy(to_host_address(receive) + offset, sender.messages[comm->rank], std::min(SLOT_BYTES, bytes - offset));
      comm->own().received[peer]++;
      comm->notify_peers();
    }
  });
  return ncclSuccess;
}

}  // extern "C"
