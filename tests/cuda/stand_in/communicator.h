// An NCCL communicator whose ranks meet in shared memory.
#pragma once

// nccl.h includes these headers, which it does not need. They include others that torch 2.14 comes without.
#define __CUDA_BF16_H__
#define __CUDA_FP16_H__
#define __CUDA_FP8_H__
#include <nccl.h>
#include <sys/types.h>

#include <atomic>
#include <cstdint>
#include <mutex>

#include "runtime.h"

namespace stand_in {

constexpr int MAX_RANKS = 16;
constexpr size_t SLOT_BYTES = 1 << 19;

// What one rank shows to the others. Only that rank writes it.
struct RankState {
  std::atomic<pid_t> process;
  std::atomic<int> gpu;
  std::atomic<size_t> host;
  std::atomic<long> last_kernel_meeting;
  std::atomic<long> host_meetings;
  // The number of collectives that it had launched when it aborted.
  std::atomic<long> aborted_collectives;
  // It has aborted or destroyed its communicator.
  std::atomic<bool> has_left;
  // By peer, the chunks that it has sent and received.
  std::atomic<long> sent[MAX_RANKS];
  std::atomic<long> received[MAX_RANKS];
  char call[64];
  int split_color;
  int split_key;
  ncclUniqueId split_id;
  char slot[SLOT_BYTES];
  char messages[MAX_RANKS][SLOT_BYTES];
};

struct SharedState {
  std::atomic<uint32_t> changes;  // a futex
  RankState ranks[MAX_RANKS];
};

}  // namespace stand_in

struct ncclComm {
  stand_in::SharedState* shared;
  int rank;
  int size;
  int device;
  bool is_blocking;
  bool has_connected_transports = false;
  std::atomic<ncclResult_t> state{ncclInProgress};
  std::atomic<bool> is_aborted{false};
  std::atomic<bool> is_being_freed{false};
  std::atomic<bool> is_freed{false};
  std::atomic<long> launched_collectives{0};

  // The last operation of each sequence, which the next one follows.
  std::mutex launch_mutex;
  std::shared_ptr<stand_in::Operation> last_collective;
  std::shared_ptr<stand_in::Operation> last_send[stand_in::MAX_RANKS];
  std::shared_ptr<stand_in::Operation> last_receive[stand_in::MAX_RANKS];

  stand_in::RankState& own() { return shared->ranks[rank]; }
  stand_in::RankState& peer(int other) { return shared->ranks[other]; }

  void notify_peers();
  // Returns false if this rank aborts first. A dead peer does not end the wait.
  bool wait_until(const std::function<bool()>& condition);
  bool meet_on_host();
  // Waits for this rank's collectives, sends and receives.
  void wait_for_kernels();
  // Ends the process if the communicator has been freed.
  void check_use(const char* call);
};

namespace stand_in {
ncclResult_t report(ncclResult_t error, const char* format, ...) __attribute__((format(printf, 2, 3)));
}
