"""Give the tests' processes their GPUs. conftest.py puts this directory on PYTHONPATH.

With ``SIMULATED_GPUS=N``, every process that imports torch gets N simulated GPUs.
On the stand-in for CUDA, this installs that one's kernels.
"""

import importlib.util
import os
import sys


def install_cuda_kernels():
    """Load them by path, because the scripts' own ``tests`` package may be another one."""
    path = os.path.join(TESTS, "cuda", "stand_in", "kernels.py")
    spec = importlib.util.spec_from_file_location("cuda_stand_in_kernels", path)
    kernels = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(kernels)
    kernels.install()


class CudaStandInHook:
    """Queues the kernels' installation for the moment when torch starts CUDA. It needs nothing of shoal."""

    is_queued = False

    def find_spec(self, name, path=None, target=None):
        cuda = sys.modules.get("torch.cuda")
        if not self.is_queued and hasattr(cuda, "_lazy_call"):
            self.is_queued = True
            cuda._lazy_call(install_cuda_kernels)


TESTS = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))

# conftest.py imports this file a second time, under another name.
if "CUDA_STAND_IN_GPUS" in os.environ and __name__ == "sitecustomize":
    sys.meta_path.insert(0, CudaStandInHook())

if gpus := int(os.environ.get("SIMULATED_GPUS", "0")):
    from shoal.launcher.worker.worker_main import after_import

    sys.path.append(os.path.dirname(TESTS))
    after_import("torch", lambda _: importlib.import_module("tests.gpu.simulation").install(gpus))
