// A CUDA runtime and driver that accept every kernel and compute nothing.
//
// Every function that is not defined here just succeeds (see __init__.py). A definition names only the leading
// arguments that it uses, which the C calling convention allows.
#include <cuda.h>
#include <dlfcn.h>
#include <driver_types.h>
#include <sys/mman.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <string>
#include <utility>

namespace {

constexpr int PROCESSORS = 82;
constexpr int BLOCK_THREADS = 1024;
constexpr int REGISTERS = 65536;
constexpr int BLOCK_MEMORY = 49152;
constexpr int BUS_WIDTH = 384;
constexpr size_t CONTEXT_BYTES = 300 << 20;

long setting(const char* name, long otherwise) {
  const char* text = getenv(name);
  return text ? atol(text) : otherwise;
}

int capability() { return setting("NULL_GPU_SM", 86); }
size_t total_memory() { return size_t(setting("NULL_GPU_MIB", 24576)) << 20; }

struct Processor {
  int threads;
  int shared_memory;
};

Processor processor() {
  switch (capability()) {
    case 75: return {1024, 65536};
    case 80: return {2048, 166912};
    case 90: return {2048, 232448};
    default: return {1536, 101376};
  }
}

int attribute(int which) {
  switch (which) {
    case cudaDevAttrMaxThreadsPerBlock:
    case cudaDevAttrMaxBlockDimX:
    case cudaDevAttrMaxBlockDimY: return BLOCK_THREADS;
    case cudaDevAttrMaxGridDimX: return INT32_MAX;
    case cudaDevAttrMaxGridDimY:
    case cudaDevAttrMaxGridDimZ: return UINT16_MAX;
    case cudaDevAttrMaxSharedMemoryPerBlock: return BLOCK_MEMORY;
    case cudaDevAttrWarpSize: return 32;
    case cudaDevAttrMaxRegistersPerBlock:
    case cudaDevAttrMaxRegistersPerMultiprocessor: return REGISTERS;
    case cudaDevAttrClockRate: return 1700000;
    case cudaDevAttrMultiProcessorCount: return PROCESSORS;
    case cudaDevAttrMemoryClockRate: return 9751000;
    case cudaDevAttrGlobalMemoryBusWidth: return BUS_WIDTH;
    case cudaDevAttrMaxThreadsPerMultiProcessor: return processor().threads;
    case cudaDevAttrComputeCapabilityMajor: return capability() / 10;
    case cudaDevAttrComputeCapabilityMinor: return capability() % 10;
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor:
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: return processor().shared_memory;
    default: return 0;
  }
}

struct Card {
  std::mutex lock;
  std::map<const void*, const char*> kernel_names;
  std::map<const char*, long> launches;
  std::map<void*, size_t> allocations;
  size_t used = CONTEXT_BYTES;
  void* captured_stream = nullptr;
  unsigned long long captures = 0;
  bool is_capture_spoilt = false;
};

// Libraries register kernels before static objects are built, and free memory after they are destroyed.
Card& card() {
  static Card* instance = new Card;
  return *instance;
}

int count(const char* name) {
  std::lock_guard held(card().lock);
  card().launches[name ? name : "unknown"]++;
  return 0;
}

bool is_capturing(void* stream) { return stream && stream == card().captured_stream; }

// A captured kernel does not run, so a real driver refuses to wait for it, and then to end the capture.
int spoil_capture() {
  card().is_capture_spoilt = true;
  return cudaErrorStreamCaptureUnsupported;
}

int launch(const void* kernel) { return count(card().kernel_names[kernel]); }

}  // namespace

// The label avoids a conflict with the full declaration in cuda.h.
#define SUCCEEDS(name, arguments, ...) \
  int null_##name arguments __asm__(#name); \
  int null_##name arguments { __VA_ARGS__; return 0; }
#define GIVES(name, type, value) SUCCEEDS(name, (type* out), *out = (value))
#define COUNTED(name) SUCCEEDS(name, (), count(#name))

extern "C" {

// --- for the tests

// What the host reads for a single boolean.
char null_gpu_truth = 1;

// Returns lines of a count and a kernel's name, and starts counting afresh.
const char* null_gpu_launches() {
  static std::string text;
  std::lock_guard held(card().lock);
  text.clear();
  for (auto [name, number] : card().launches) text += std::to_string(number) + " " + name + "\n";
  card().launches.clear();
  return text.c_str();
}

// --- the device

GIVES(cudaGetDeviceCount, int, 1)
GIVES(cudaGetDevice, int, 0)
GIVES(cuDeviceGet, int, 0)
GIVES(cuCtxGetDevice, int, 0)
GIVES(cuCtxGetCurrent, void*, &card())
GIVES(cudaDriverGetVersion, int, CUDA_VERSION)
GIVES(cudaRuntimeGetVersion, int, CUDA_VERSION)
GIVES(cuDriverGetVersion, int, CUDA_VERSION)
SUCCEEDS(cudaDeviceGetAttribute, (int* out, int which), *out = attribute(which))
SUCCEEDS(cuDeviceGetAttribute, (int* out, int which), *out = attribute(which))
SUCCEEDS(cuDevicePrimaryCtxGetState, (int, unsigned* flags, int* is_active), *flags = 0; *is_active = 1)
// These two keep NVIDIA's closed libraries, such as cuDNN, from using the driver.
SUCCEEDS(cuGetExportTable, (), return CUDA_ERROR_NOT_SUPPORTED)
SUCCEEDS(cuGetProcAddress_v2, (const char*, void** out), *out = nullptr; return CUDA_ERROR_NOT_FOUND)

const char* cudaGetErrorName(int) { return "null GPU"; }
const char* cudaGetErrorString(int error) {
  if (error == cudaErrorStreamCaptureUnsupported) return "operation not permitted when stream is capturing";
  return error == cudaErrorMemoryAllocation ? "out of memory" : "null GPU";
}

int cudaGetDriverEntryPointByVersion(const char* name, void** out, int, long, int* is_missing) {
  *out = dlsym(RTLD_DEFAULT, name);
  if (is_missing) *is_missing = !*out;
  return 0;
}

int cudaGetDeviceProperties(cudaDeviceProp* out) {
  *out = {};
  strcpy(out->name, ("Null GPU sm_" + std::to_string(capability())).c_str());
  out->major = capability() / 10;
  out->minor = capability() % 10;
  out->totalGlobalMem = total_memory();
  out->multiProcessorCount = PROCESSORS;
  out->warpSize = 32;
  out->maxThreadsPerBlock = out->maxThreadsDim[0] = out->maxThreadsDim[1] = BLOCK_THREADS;
  out->maxThreadsDim[2] = 64;
  out->maxGridSize[0] = INT32_MAX;
  out->maxGridSize[1] = out->maxGridSize[2] = UINT16_MAX;
  out->maxThreadsPerMultiProcessor = processor().threads;
  out->maxBlocksPerMultiProcessor = 16;
  out->regsPerBlock = out->regsPerMultiprocessor = REGISTERS;
  out->sharedMemPerBlock = BLOCK_MEMORY;
  out->sharedMemPerBlockOptin = out->sharedMemPerMultiprocessor = processor().shared_memory;
  out->l2CacheSize = 6 << 20;
  out->memoryBusWidth = BUS_WIDTH;
  return 0;
}

// --- streams and events

GIVES(cudaStreamCreateWithPriority, void*, malloc(1))
GIVES(cudaEventCreateWithFlags, void*, malloc(1))
GIVES(cudaEventElapsedTime, float, 10)
SUCCEEDS(cudaDeviceGetStreamPriorityRange, (int* least, int* most), *least = 0; *most = -3)

// --- graphs

SUCCEEDS(cudaStreamBeginCapture, (void* stream), card().captured_stream = stream; card().captures++)
SUCCEEDS(cudaStreamEndCapture, (void*, void** graph),
  card().captured_stream = nullptr;
  if (std::exchange(card().is_capture_spoilt, false)) return cudaErrorStreamCaptureInvalidated;
  *graph = &card())
SUCCEEDS(cudaStreamIsCapturing, (void* stream, int* status), *status = is_capturing(stream))
SUCCEEDS(cudaStreamGetCaptureInfo, (void* stream, int* status, unsigned long long* id),
  *status = is_capturing(stream);
  if (id) *id = card().captures)
SUCCEEDS(cudaGraphGetNodes, (void*, void*, size_t* nodes), *nodes = 1)
GIVES(cudaGraphInstantiateWithFlags, void*, &card())
GIVES(cudaGraphInstantiate, void*, &card())
COUNTED(cudaGraphLaunch)
SUCCEEDS(cudaStreamSynchronize, (void* stream), if (is_capturing(stream)) return spoil_capture())
SUCCEEDS(cudaDeviceSynchronize, (), if (card().captured_stream) return spoil_capture())

// --- kernels

void* __cudaRegisterFatBinary(void* binary) { return binary; }
SUCCEEDS(__cudaRegisterFunction, (void*, void* kernel, char*, const char* name), card().kernel_names[kernel] = name)
SUCCEEDS(__cudaGetKernel, (void** out, void* kernel), *out = kernel)
SUCCEEDS(__cudaLaunchKernel, (void* kernel), launch(kernel))
SUCCEEDS(cudaLaunchKernel, (void* kernel), launch(kernel))
SUCCEEDS(cudaLaunchKernelExC, (void*, void* kernel), launch(kernel))
GIVES(cudaOccupancyMaxActiveBlocksPerMultiprocessor, int, 2)
GIVES(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, int, 2)

int cudaFuncGetAttributes(cudaFuncAttributes* out) {
  *out = {};
  out->ptxVersion = out->binaryVersion = capability();
  out->maxThreadsPerBlock = BLOCK_THREADS;
  out->numRegs = 32;
  return 0;
}

// Triton loads its kernels through the driver. The handle of such a kernel is its name.
GIVES(cuModuleLoad, void*, &card())
GIVES(cuModuleLoadData, void*, &card())
SUCCEEDS(cuModuleGetFunction, (char** out, void*, const char* name), *out = strdup(name))
SUCCEEDS(cuLaunchKernel, (const char* name), count(name))
SUCCEEDS(cuLaunchKernelEx, (void*, const char* name), count(name))
SUCCEEDS(cuFuncGetAttribute, (int* out, int which),
  *out = 0;
  if (which == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK) *out = BLOCK_THREADS;
  if (which == CU_FUNC_ATTRIBUTE_NUM_REGS) *out = 32)

GIVES(cublasCreate_v2, void*, malloc(1))
GIVES(cublasLtCreate, void*, malloc(1))
SUCCEEDS(cublasLtMatmulAlgoGetHeuristic, (void*, void*, void*, void*, void*, void*, void*, int, void*, int* found),
  *found = 1)
COUNTED(cublasGemmEx)
COUNTED(cublasGemmStridedBatchedEx)
COUNTED(cublasSgemm_v2)
COUNTED(cublasSgemmStridedBatched)
COUNTED(cublasLtMatmul)

// --- memory

COUNTED(cudaMemsetAsync)
SUCCEEDS(cudaMemGetInfo, (size_t* unused, size_t* all), *all = total_memory(); *unused = *all - card().used)
SUCCEEDS(cudaPointerGetAttributes, (cudaPointerAttributes* out), *out = {})
SUCCEEDS(cuPointerGetAttribute, (void** out, int, void* pointer), *out = pointer)

int cudaHostAlloc(void** out, size_t size) { return posix_memalign(out, 4096, size); }

// This reserves only addresses. A host that reads them crashes, as with a real card.
int cudaMalloc(void** out, size_t size) {
  std::lock_guard held(card().lock);
  if (card().used + size > total_memory()) return cudaErrorMemoryAllocation;
  *out = mmap(nullptr, size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  card().allocations[*out] = size;
  card().used += size;
  return 0;
}

int cudaFree(void* address) {
  std::lock_guard held(card().lock);
  if (auto allocation = card().allocations.extract(address)) {
    munmap(address, allocation.mapped());
    card().used -= allocation.mapped();
  }
  return 0;
}

// Every float32 reads as 2, so losses are finite and the optimizer clips its gradient.
int cudaMemcpyAsync(void* to, const void*, size_t size, int kind) {
  if (kind == cudaMemcpyDeviceToHost) {
    if (size == 1) *static_cast<char*>(to) = null_gpu_truth;
    std::fill_n(static_cast<float*>(to), size / sizeof(float), 2.0f);
  }
  return count("cudaMemcpyAsync");
}

}  // extern "C"
