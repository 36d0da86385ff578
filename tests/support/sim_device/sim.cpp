// A PyTorch device made of host memory that treats a program as a GPU does:
//   - the addresses of its tensors have no memory behind them, so the host that reads one crashes;
//   - copies with non_blocking=True run later, in a queue of their stream, and by address: freed memory is reused at once;
//   - pageable host memory makes a copy wait, registered memory does not; no copy may cross the end of a registered range.
// Operators run on the CPU, one after the other.

// Single headers: <torch/extension.h> takes several times as long to compile.
#define AT_PER_OPERATOR_HEADERS
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/stack.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/convolution.h>
#include <ATen/ops/convolution_backward.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/native_batch_norm.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <sys/mman.h>
#include <torch/library.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <random>
#include <thread>

namespace {

constexpr auto kSim = c10::DeviceType::PrivateUse1;
constexpr size_t kArena = 4ull << 30;  // bytes of the device
constexpr int64_t kStreams = 32;       // besides the default one; new streams are these in turn, as with CUDA
constexpr double kMaxDelayMs = 2;      // of a copy

// Memory: tensors get addresses of `shown`, the bytes are in `real`.

struct Arena {
  char* real = map(PROT_READ | PROT_WRITE);
  char* shown = map(PROT_NONE);
  std::mutex lock;
  std::map<size_t, std::vector<char*>> free;
  size_t end = 0;

  static char* map(int access) {
    void* at = mmap(nullptr, kArena, access, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    TORCH_CHECK(at != MAP_FAILED, "cannot reserve addresses for the simulated device");
    return static_cast<char*>(at);
  }
  static size_t rounded(size_t bytes) { return std::max<size_t>(512, (bytes + 511) / 512 * 512); }

  char* take(size_t bytes) {
    std::lock_guard guard(lock);
    bytes = rounded(bytes);
    if (end + bytes > kArena)
      TORCH_CHECK_WITH(OutOfMemoryError, false, "simulated device out of memory. Tried to allocate ", bytes, " bytes");
    auto& list = free[bytes];
    if (!list.empty()) {
      char* at = list.back();
      list.pop_back();
      return at;
    }
    end += bytes;
    return shown + end - bytes;
  }
  void give(char* at, size_t bytes) {
    std::lock_guard guard(lock);
    free[rounded(bytes)].push_back(at);
  }
  bool has(const void* at) const { return at >= shown && at < shown + kArena; }
  char* behind(const void* at) const {
    return has(at) ? real + (static_cast<const char*>(at) - shown) : static_cast<char*>(const_cast<void*>(at));
  }
};
Arena& arena() {
  static Arena* one = new Arena;
  return *one;
}

struct Block { char* at; size_t bytes; };

struct SimAllocator final : at::Allocator {
  at::DataPtr allocate(size_t bytes) override {
    if (!bytes) return {nullptr, nullptr, &release, at::Device(kSim, 0)};
    auto* block = new Block{arena().take(bytes), bytes};
    return {block->at, block, &release, at::Device(kSim, 0)};
  }
  static void release(void* context) {
    if (auto* block = static_cast<Block*>(context)) {
      arena().give(block->at, block->bytes);
      delete block;
    }
  }
  at::DeleterFnPtr raw_deleter() const override { return &release; }
  void copy_data(void* to, const void* from, size_t count) const override {
    std::memcpy(arena().behind(to), arena().behind(from), count);
  }
};
SimAllocator allocator;
REGISTER_ALLOCATOR(kSim, &allocator);

std::mutex registered_lock;
std::map<uintptr_t, size_t> registered;  // host memory that copies can use without waiting

bool is_registered(const void* at, size_t bytes = 1) {  // all bytes, in one range
  std::lock_guard guard(registered_lock);
  auto next = registered.upper_bound(reinterpret_cast<uintptr_t>(at));
  if (next == registered.begin()) return false;
  --next;
  return reinterpret_cast<uintptr_t>(at) + bytes <= next->first + next->second;
}

// Streams and events

struct Queue {
  std::mutex lock;
  std::condition_variable changed;
  std::deque<std::function<void()>> work;
  bool busy = false;
  Queue() { std::thread([this] { run(); }).detach(); }
  void run() {
    for (;;) {
      std::unique_lock guard(lock);
      changed.wait(guard, [this] { return !work.empty(); });
      auto next = std::move(work.front());
      work.pop_front();
      busy = true;
      guard.unlock();
      next();
      next = nullptr;
      guard.lock();
      busy = false;
      changed.notify_all();
    }
  }
  void add(std::function<void()> one) {
    std::lock_guard guard(lock);
    work.push_back(std::move(one));
    changed.notify_all();
  }
  bool idle() {
    std::lock_guard guard(lock);
    return work.empty() && !busy;
  }
  void drain() {
    std::unique_lock guard(lock);
    changed.wait(guard, [this] { return work.empty() && !busy; });
  }
};
thread_local int64_t current = 0;

Queue& queue(int64_t id) {
  static Queue* queues = new Queue[kStreams + 1];  // never freed: their threads run until the process ends
  return queues[id];
}
void drain_current() { queue(current).drain(); }

void be_late() {
  thread_local std::mt19937 random{std::random_device{}()};
  double delay_ms = std::uniform_real_distribution<>(0, kMaxDelayMs)(random);
  std::this_thread::sleep_for(std::chrono::duration<double, std::milli>(delay_ms));
}

struct Event {
  std::mutex lock;
  std::condition_variable changed;
  int64_t recorded = 0, reached = 0;
  std::chrono::steady_clock::time_point reached_at;
  void wait(int64_t which) {
    std::unique_lock guard(lock);
    changed.wait(guard, [&] { return reached >= which; });
  }
};
using Shared = std::shared_ptr<Event>;

struct SimGuard final : c10::impl::DeviceGuardImplInterface {
  static constexpr c10::DeviceType static_type = kSim;
  SimGuard() = default;
  explicit SimGuard(c10::DeviceType) {}
  static c10::Device device() { return {kSim, 0}; }
  static c10::Stream stream(int64_t id) { return c10::Stream(c10::Stream::UNSAFE, device(), id); }
  c10::DeviceType type() const override { return kSim; }
  c10::Device exchangeDevice(c10::Device) const override { return device(); }
  c10::Device getDevice() const override { return device(); }
  void setDevice(c10::Device) const override {}
  void uncheckedSetDevice(c10::Device) const noexcept override {}
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }
  c10::Stream getStream(c10::Device) const override { return stream(current); }
  c10::Stream getDefaultStream(c10::Device) const override { return stream(0); }
  c10::Stream getNewStream(c10::Device, int) const override {
    static std::atomic<int64_t> last{0};
    return stream(1 + last++ % kStreams);
  }
  c10::Stream getStreamFromGlobalPool(c10::Device at, bool) const override { return getNewStream(at, 0); }
  c10::Stream exchangeStream(c10::Stream to) const override {
    auto before = stream(current);
    current = to.id();
    return before;
  }
  bool queryStream(const c10::Stream& one) const override { return queue(one.id()).idle(); }
  void synchronizeStream(const c10::Stream& one) const override { queue(one.id()).drain(); }
  void synchronizeDevice(const c10::DeviceIndex) const override {
    for (int64_t id = 0; id <= kStreams; ++id) queue(id).drain();
  }
  void record(void** event, const c10::Stream& one, const c10::DeviceIndex, const c10::EventFlag) const override {
    if (!*event) *event = new Shared(std::make_shared<Event>());
    auto shared = *static_cast<Shared*>(*event);
    int64_t which;
    {
      std::lock_guard guard(shared->lock);
      which = ++shared->recorded;
    }
    queue(one.id()).add([shared, which] {
      std::lock_guard guard(shared->lock);
      shared->reached = std::max(shared->reached, which);
      shared->reached_at = std::chrono::steady_clock::now();
      shared->changed.notify_all();
    });
  }
  void block(void* event, const c10::Stream& one) const override {
    if (!event) return;
    auto shared = *static_cast<Shared*>(event);
    int64_t which = shared->recorded;
    queue(one.id()).add([shared, which] { shared->wait(which); });
  }
  bool queryEvent(void* event) const override {
    if (!event) return true;
    auto& shared = *static_cast<Shared*>(event);
    std::lock_guard guard(shared->lock);
    return shared->reached >= shared->recorded;
  }
  void synchronizeEvent(void* event) const override {
    if (event) (*static_cast<Shared*>(event))->wait((*static_cast<Shared*>(event))->recorded);
  }
  double elapsedTime(void* start, void* end, const c10::DeviceIndex) const override {
    auto between = (*static_cast<Shared*>(end))->reached_at - (*static_cast<Shared*>(start))->reached_at;
    return std::chrono::duration<double, std::milli>(between).count();
  }
  void destroyEvent(void* event, const c10::DeviceIndex) const noexcept override { delete static_cast<Shared*>(event); }
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, SimGuard);

struct SimHooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return 1; }
  void setCurrentDevice(c10::DeviceIndex) const override {}
  c10::DeviceIndex getCurrentDevice() const override { return 0; }
  c10::DeviceIndex exchangeDevice(c10::DeviceIndex) const override { return 0; }
  c10::DeviceIndex maybeExchangeDevice(c10::DeviceIndex) const override { return 0; }
  at::Device getDeviceFromPtr(void*) const override { return {kSim, 0}; }
  bool isPinnedPtr(const void* at) const override { return is_registered(at); }
  at::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex) const override {
    static at::Generator one = at::detail::getDefaultCPUGenerator();
    return one;
  }
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t bytes) const override {
    auto* impl = storage.unsafeGetStorageImpl();
    auto fresh = allocator.allocate(bytes);
    if (auto kept = std::min(bytes, impl->nbytes()))
      std::memcpy(arena().behind(fresh.get()), arena().behind(impl->data()), kept);
    impl->set_data_ptr_noswap(std::move(fresh));
    impl->set_nbytes(bytes);
  }
};

// Operators

at::Tensor on_host(const at::Tensor& one) {  // the same bytes, as a CPU tensor; keeps nothing alive
  if (!one.is_privateuseone() && one.numel()) return at::from_blob(one.data_ptr(), one.sizes(), one.strides(), one.options());
  if (!one.numel()) return at::empty(one.sizes(), one.options().device(at::kCPU));
  return at::from_blob(arena().behind(one.data_ptr()), one.sizes(), one.strides(), one.options().device(at::kCPU));
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
  at::AutoDispatchBelowADInplaceOrView below;
  if (!to.numel()) return to;
  at::Tensor source = on_host(from), target = on_host(to);
  const at::Tensor* host = from.is_privateuseone() ? (to.is_privateuseone() ? nullptr : &to) : &from;
  if (host && host->is_contiguous() && is_registered(host->data_ptr()))
    TORCH_CHECK(is_registered(host->data_ptr(), host->nbytes()), "invalid argument: a copy leaves its registered range");
  if (non_blocking && (!host || is_registered(host->data_ptr()))) {
    queue(current).add([source, target]() mutable {
      at::AutoDispatchBelowADInplaceOrView inner;
      be_late();
      target.copy_(source);
    });
  } else {
    drain_current();
    target.copy_(source);
  }
  return to;
}
at::Tensor copy_from_and_resize(const at::Tensor& from, const at::Tensor& to) {
  if (from.sizes() != to.sizes()) to.resize_(from.sizes());
  return copy_from(from, to, false);
}

at::Tensor empty(c10::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
                 std::optional<at::Device>, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  return at::detail::empty_generic(size, &allocator, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
                                   dtype.value_or(at::typeMetaToScalarType(at::get_default_dtype())), format);
}
at::Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<at::ScalarType> dtype,
                         std::optional<at::Layout>, std::optional<at::Device>, std::optional<bool>) {
  return at::detail::empty_strided_generic(size, stride, &allocator, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
                                           dtype.value_or(at::typeMetaToScalarType(at::get_default_dtype())));
}
at::Tensor as_strided(const at::Tensor& self, c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<int64_t> offset) {
  return at::native::as_strided_tensorimpl(self, size, stride, offset);
}
at::Tensor view(const at::Tensor& self, c10::IntArrayRef size) { return at::native::view(self, size); }
at::Tensor reshape_alias(const at::Tensor& self, c10::IntArrayRef size, c10::IntArrayRef stride) {
  return at::native::_reshape_alias(self, size, stride);
}
const at::Tensor& resize(const at::Tensor& self, c10::IntArrayRef size, std::optional<at::MemoryFormat>) {
  drain_current();
  auto* impl = self.unsafeGetTensorImpl();
  size_t bytes = (c10::multiply_integers(size) + self.storage_offset()) * self.itemsize();
  if (bytes > self.storage().nbytes()) SimHooks().resizePrivateUse1Bytes(self.storage(), bytes);
  impl->set_sizes_contiguous(size);
  return self;
}
at::Tensor& set_storage(at::Tensor& self, at::Storage storage, int64_t offset, c10::IntArrayRef size, c10::IntArrayRef stride) {
  auto* impl = self.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(std::move(storage));
  impl->set_storage_offset(offset);
  if (stride.data() && stride.size() == size.size())
    impl->set_sizes_and_strides(size, stride);
  else
    impl->set_sizes_contiguous(size);
  return self;
}
at::Tensor& set_tensor(at::Tensor& self, const at::Tensor& other) {
  return set_storage(self, other.storage(), other.storage_offset(), other.sizes(), other.strides());
}
at::Tensor& set_whole(at::Tensor& self, at::Storage storage) {
  int64_t count = storage.nbytes() / self.itemsize();
  return set_storage(self, std::move(storage), 0, {count}, {});
}
at::Scalar local_scalar(const at::Tensor& self) {
  drain_current();
  return on_host(self).item();
}
void record_stream(at::Tensor& self, c10::Stream one) {
  queue(one.id()).add([storage = self.storage()] {});
}
std::tuple<at::Tensor, at::Tensor, at::Tensor> batch_norm(  // its schema hides that it changes the running statistics
    const at::Tensor& input, const std::optional<at::Tensor>& weight, const std::optional<at::Tensor>& bias,
    const std::optional<at::Tensor>& mean, const std::optional<at::Tensor>& variance, bool training, double momentum, double eps) {
  drain_current();
  auto host = [](const std::optional<at::Tensor>& one) {
    return one && one->defined() ? std::optional(on_host(*one)) : std::nullopt;
  };
  auto [output, saved_mean, saved_scale] = at::native_batch_norm(
      on_host(input), host(weight), host(bias), host(mean), host(variance), training, momentum, eps);
  return {output.to(input.device()), saved_mean.to(input.device()), saved_scale.to(input.device())};
}
// torch leaves convolutions to each device, without a fallback.
at::Tensor convolution(const at::Tensor& input, const at::Tensor& weight, const std::optional<at::Tensor>& bias,
                       c10::IntArrayRef stride, c10::IntArrayRef padding, c10::IntArrayRef dilation, bool transposed,
                       c10::IntArrayRef output_padding, int64_t groups) {
  auto host_bias = bias && bias->defined() ? std::optional(bias->cpu()) : std::nullopt;
  return at::convolution(input.cpu(), weight.cpu(), host_bias, stride, padding, dilation, transposed, output_padding, groups)
      .to(input.device());
}
std::tuple<at::Tensor, at::Tensor, at::Tensor> convolution_backward(
    const at::Tensor& gradient, const at::Tensor& input, const at::Tensor& weight, c10::IntArrayRef stride,
    c10::IntArrayRef padding, c10::IntArrayRef dilation, bool transposed, c10::IntArrayRef output_padding, int64_t groups,
    std::array<bool, 3> wanted) {
  int64_t channels = gradient.size(1);
  auto [of_input, of_weight, of_bias] = at::convolution_backward(
      gradient.cpu(), input.cpu(), weight.cpu(), c10::IntArrayRef(channels), stride, padding, dilation, transposed,
      output_padding, groups, wanted);
  auto back = [&](const at::Tensor& one) { return one.defined() ? one.to(input.device()) : one; };
  return {back(of_input), back(of_weight), back(of_bias)};
}
// As with CUDA, `model.cpu()` keeps the parameter objects, and only gives them other data.
bool can_take_data_of(const at::Tensor& self, const at::Tensor& from) {
  return self.layout() == at::kStrided && from.layout() == at::kStrided;
}
void fallback(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  drain_current();
  at::native::cpu_fallback(op, stack);
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", &empty);
  m.impl("empty_strided", &empty_strided);
  m.impl("as_strided", &as_strided);
  m.impl("view", &view);
  m.impl("_reshape_alias", &reshape_alias);
  m.impl("resize_", &resize);
  m.impl("set_.source_Storage_storage_offset", &set_storage);
  m.impl("set_.source_Storage", &set_whole);
  m.impl("set_.source_Tensor", &set_tensor);
  m.impl("_copy_from", &copy_from);
  m.impl("_copy_from_and_resize", &copy_from_and_resize);
  m.impl("_local_scalar_dense", &local_scalar);
  m.impl("_has_compatible_shallow_copy_type", &can_take_data_of);
  m.impl("record_stream", &record_stream);
  m.impl("native_batch_norm", &batch_norm);
  m.impl("convolution_overrideable", &convolution);
  m.impl("convolution_backward_overrideable", &convolution_backward);
}
TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&fallback>()); }

}  // namespace

// What Python calls, through ctypes.
extern "C" {

void register_hooks() { at::RegisterPrivateUse1HooksInterface(new SimHooks); }

int cudaHostRegister(uintptr_t at, size_t bytes, unsigned) {
  std::lock_guard guard(registered_lock);
  return registered.emplace(at, bytes).second ? 0 : 712;  // cudaErrorHostMemoryAlreadyRegistered
}

int cudaHostUnregister(uintptr_t at) {
  std::lock_guard guard(registered_lock);
  return registered.erase(at) ? 0 : 713;  // cudaErrorHostMemoryNotRegistered
}
}
