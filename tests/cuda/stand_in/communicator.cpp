// Creating, aborting and destroying communicators. The behavior follows NVIDIA's NCCL user guide.
//
// - "Creating a Communicator": creation waits for all ranks, and a GPU cannot be two of them. NCCL compares
//   the GPUs of ranks with the same host hash, which NCCL_HOSTID replaces (NCCL's src/init.cc and misc/utils.cc).
// - "Fault Tolerance": a blocking creation waits for a missing rank forever. A non-blocking one can be aborted.
// - ncclCommAbort "frees resources", which waits for the device, and "all active ranks are required to call"
//   it. So it returns once the device is idle and every running peer has left too. It ends by
//   selecting the caller's device again (NCCL's src/group.cc), which creates a context there.
// - A dead peer goes unreported, as between the GPUs of one machine. With CUDA_STAND_IN_REMOTE_ERRORS=1 it is an
//   asynchronous error, as over a network. In both cases its peers' kernels never complete.
#include "communicator.h"

#include <fcntl.h>
#include <ifaddrs.h>
#include <linux/futex.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <climits>
#include <cstdarg>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <random>
#include <sstream>
#include <string>
#include <thread>

using namespace stand_in;

namespace {

char last_message[256];
std::atomic<int> open_communicators;

// The root's memory file, which its peers open through /proc while that process lives.
struct UniqueId {
  pid_t process;
  int descriptor;
  uint64_t name;
};

char read_process_state(pid_t process) {
  std::ifstream file("/proc/" + std::to_string(process) + "/stat");
  std::string line;
  return std::getline(file, line) ? line[line.rfind(')') + 2] : 'X';
}

bool is_dead(pid_t process) { return process && strchr("XZ", read_process_state(process)); }

bool is_running(pid_t process) { return process && !strchr("XZT", read_process_state(process)); }

// NCCL_SOCKET_IFNAME lists prefixes, or whole names after "=". A list after "^" excludes.
bool has_socket_interface() {
  const char* setting = getenv("NCCL_SOCKET_IFNAME");
  if (!setting || !*setting || *setting == '^') return true;
  bool is_exact = *setting == '=';
  ifaddrs* interfaces;
  if (getifaddrs(&interfaces)) return false;
  bool is_found = false;
  std::istringstream entries(setting + is_exact);
  for (std::string entry; std::getline(entries, entry, ',');) {
    for (ifaddrs* one = interfaces; one; one = one->ifa_next) {
      std::string name = one->ifa_name;
      is_found |= is_exact ? name == entry : name.starts_with(entry);
    }
  }
  freeifaddrs(interfaces);
  return is_found;
}

SharedState* map_shared_state(const UniqueId& id) {
  std::string path = "/proc/" + std::to_string(id.process) + "/fd/" + std::to_string(id.descriptor);
  char target[128] = {};
  bool is_same_file = readlink(path.c_str(), target, sizeof target - 1) > 0 &&
                      strstr(target, std::to_string(id.name).c_str());
  int descriptor = is_same_file ? open(path.c_str(), O_RDWR | O_CLOEXEC) : -1;
  if (descriptor < 0) return nullptr;
  void* memory = mmap(nullptr, sizeof(SharedState), PROT_READ | PROT_WRITE, MAP_SHARED, descriptor, 0);
  close(descriptor);
  return memory == MAP_FAILED ? nullptr : static_cast<SharedState*>(memory);
}

ncclResult_t connect_ranks(ncclComm* comm, const UniqueId& id) {
  comm->own().gpu = identify_gpu(comm->device);
  const char* host_id = getenv("NCCL_HOSTID");
  comm->own().host = std::hash<std::string>{}(host_id ? host_id : "");
  comm->own().process = getpid();
  if (!comm->meet_on_host()) return report(ncclInternalError, "The communicator was aborted");
  if (id.process == getpid() && comm->rank == 0) close(id.descriptor);
  for (int rank = 0; rank < comm->size; rank++) {
    for (int other = 0; other < rank; other++) {
      if (comm->peer(rank).gpu == comm->peer(other).gpu && comm->peer(rank).host == comm->peer(other).host) {
        comm->own().has_left = true;
        return report(ncclInvalidUsage, "Duplicate GPU detected : rank %d and rank %d", other, rank);
      }
    }
  }
  return ncclSuccess;
}

ncclResult_t create(ncclComm_t* result, int size, ncclUniqueId unique_id, int rank, int device, bool is_blocking) {
  *result = nullptr;
  if (size > MAX_RANKS) fail("A communicator has at most %d ranks, not %d.", MAX_RANKS, size);
  if (rank < 0 || rank >= size) return report(ncclInvalidArgument, "Invalid rank %d of %d", rank, size);
  if (create_context(device)) return report(ncclUnhandledCudaError, "Cuda failure");
  if (!has_socket_interface()) return report(ncclInvalidUsage, "Bootstrap : no socket interface found");
  UniqueId id;
  memcpy(&id, &unique_id, sizeof id);
  SharedState* shared = map_shared_state(id);
  if (!shared) return report(ncclRemoteError, "Connection to the root was refused");

  // A communicator is never deleted, so that a later use of it can be reported.
  auto* comm = new ncclComm{shared, rank, size, device, is_blocking};
  if (!is_blocking) {
    std::thread([=] { comm->state = connect_ranks(comm, id); }).detach();
  } else if ((comm->state = connect_ranks(comm, id))) {
    return comm->state;
  }
  open_communicators++;
  *result = comm;
  return is_blocking ? ncclSuccess : ncclInProgress;
}

void begin_freeing(ncclComm* comm, const char* call) {
  comm->check_use(call);
  if (comm->is_being_freed.exchange(true)) fail("%s got a communicator that another thread is freeing.", call);
}

void stop_kernels(ncclComm* comm) {
  comm->own().aborted_collectives = comm->launched_collectives.load();
  comm->is_aborted = true;
  comm->notify_peers();
  comm->wait_for_kernels();
}

void leave(ncclComm* comm) {
  comm->own().has_left = true;
  comm->notify_peers();
  for (int rank = 0; rank < comm->size; rank++) {
    RankState& peer = comm->peer(rank);
    while (!peer.has_left && is_running(peer.process)) usleep(2000);
  }
  comm->is_freed = true;
  open_communicators--;
}

}  // namespace

ncclResult_t stand_in::report(ncclResult_t error, const char* format, ...) {
  va_list arguments;
  va_start(arguments, format);
  vsnprintf(last_message, sizeof last_message, format, arguments);
  va_end(arguments);
  if (getenv("NCCL_DEBUG")) printf("NCCL WARN %s\n", last_message);
  return error;
}

void ncclComm::notify_peers() {
  shared->changes++;
  syscall(SYS_futex, &shared->changes, FUTEX_WAKE, INT_MAX);
}

bool ncclComm::wait_until(const std::function<bool()>& condition) {
  const timespec interval = {.tv_sec = 0, .tv_nsec = 50'000'000};
  bool reports_dead_peers = read_setting("CUDA_STAND_IN_REMOTE_ERRORS", 0);
  for (;;) {
    uint32_t seen = shared->changes;
    if (is_aborted) return false;
    if (condition()) return true;
    bool has_timed_out = syscall(SYS_futex, &shared->changes, FUTEX_WAIT, seen, &interval) && errno == ETIMEDOUT;
    if (!has_timed_out || !reports_dead_peers || state != ncclSuccess) continue;
    for (int other = 0; other < size; other++) {
      if (is_dead(peer(other).process)) state = report(ncclRemoteError, "Connection closed by rank %d", other);
    }
  }
}

bool ncclComm::meet_on_host() {
  long meeting = ++own().host_meetings;
  notify_peers();
  return wait_until([&] {
    return std::all_of(&peer(0), &peer(0) + size, [&](auto& one) { return one.host_meetings >= meeting; });
  });
}

void ncclComm::wait_for_kernels() {
  std::unique_lock lock(launch_mutex);
  Operations last = {last_collective};
  last.insert(last.end(), last_send, last_send + size);
  last.insert(last.end(), last_receive, last_receive + size);
  lock.unlock();
  std::erase(last, nullptr);
  wait_until_done(last);
}

void ncclComm::check_use(const char* call) {
  if (is_freed) fail("%s got a communicator that was aborted or destroyed.", call);
}

extern "C" {

int stand_in_count_communicators() { return open_communicators; }

const char* ncclGetLastError(ncclComm_t) { return last_message; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* unique_id) {
  if (!has_socket_interface()) return report(ncclInvalidUsage, "Bootstrap : no socket interface found");
  std::random_device random;
  UniqueId id = {getpid(), -1, uint64_t{random()} << 32 | random()};
  id.descriptor = memfd_create(("nccl-" + std::to_string(id.name)).c_str(), MFD_CLOEXEC);
  if (id.descriptor < 0 || ftruncate(id.descriptor, sizeof(SharedState))) {
    return report(ncclSystemError, "%s", strerror(errno));
  }
  // Like a real id, it is not valid text.
  memset(unique_id, 0xfe, sizeof *unique_id);
  memcpy(unique_id, &id, sizeof id);
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  return create(comm, size, id, rank, current_device(), !config || config->blocking != 0);
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

// This always blocks.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* result, ncclConfig_t*) {
  parent->check_use(__func__);
  parent->own().split_color = color;
  parent->own().split_key = key;
  if (!parent->meet_on_host()) return report(ncclInternalError, "The communicator was aborted");
  std::vector<std::pair<int, int>> members;  // by key, and then by rank
  for (int rank = 0; rank < parent->size; rank++) {
    if (parent->peer(rank).split_color == color) members.emplace_back(parent->peer(rank).split_key, rank);
  }
  std::sort(members.begin(), members.end());
  int rank = std::find(members.begin(), members.end(), std::pair(key, parent->rank)) - members.begin();
  bool is_member = color != NCCL_SPLIT_NOCOLOR;
  if (is_member && rank == 0) ncclGetUniqueId(&parent->own().split_id);
  if (!parent->meet_on_host()) return report(ncclInternalError, "The communicator was aborted");
  *result = nullptr;
  if (!is_member) return ncclSuccess;
  return create(result, members.size(), parent->peer(members[0].second).split_id, rank, parent->device, true);
}

ncclResult_t ncclCommRevoke(ncclComm_t comm, int) {
  comm->check_use(__func__);
  stop_kernels(comm);
  return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  begin_freeing(comm, __func__);
  stop_kernels(comm);
  wait_until_idle(comm->device);
  leave(comm);
  create_context(current_device());  // What NCCL frees and returns on a failed GPU is not modelled.
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  comm->check_use(__func__);
  comm->wait_for_kernels();
  return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  begin_freeing(comm, __func__);
  comm->wait_for_kernels();
  leave(comm);
  return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  comm->check_use(__func__);
  *error = comm->state;
  return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* count) {
  *count = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommCuDevice(const ncclComm_t comm, int* device) {
  *device = comm->device;
  return ncclSuccess;
}

ncclResult_t ncclCommRegister(const ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }

}  // extern "C"
