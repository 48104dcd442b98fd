"""Hide from a Python process what Linux has and macOS lacks. Native libraries still see it."""

import errno
import mmap
import os
import re
import select
import signal
import socket
import sys
import time
from types import ModuleType

MISSING_NAMES = {
    os: r"waitid|P_PIDFD|pidfd_\w+|memfd_create|eventfd\w*|sched_[gs]et\w+|posix_f(advise|allocate)"
    r"|O_(TMPFILE|DIRECT|PATH|NOATIME)|pipe2|fdatasync|splice|copy_file_range|getrandom|\w+xattr",
    signal: r"SIGRT\w+|SIGPWR|pidfd_\w+|sigtimedwait|sigwaitinfo",
    select: r"epoll|EPOLL\w+|POLLRDHUP",
    socket: r"TCP_(INFO|KEEPIDLE|USER_TIMEOUT|QUICKACK|CORK)|SO_(PEERCRED|BINDTODEVICE|DOMAIN|PROTOCOL)"
    r"|MSG_(NOSIGNAL|MORE)|SOCK_(CLOEXEC|NONBLOCK)",
    mmap: r"MADV_\w*(HUGEPAGE|DONTFORK)|MAP_POPULATE",
    time: r"CLOCK_BOOTTIME",
}
for module, pattern in MISSING_NAMES.items():
    for name in filter(re.compile(pattern).fullmatch, dir(module)):
        delattr(module, name)


def is_called_by_shoal():
    frame = sys._getframe()
    while frame := frame.f_back:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package != __name__ and package not in sys.stdlib_module_names:
            return f"{os.sep}shoal{os.sep}" in frame.f_code.co_filename
    return False


def check_path(path):
    is_hidden = isinstance(path, str | os.PathLike) and re.match(
        r"/(proc|sys|dev/shm)\b", str(path)
    )
    if is_hidden and is_called_by_shoal():
        raise FileNotFoundError(errno.ENOENT, "hidden", path)


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        check_path(arguments[0])
    elif event == "ctypes.dlsym" and arguments[1] in ("prctl", "malloc_trim", "syscall", "tgkill"):
        raise AttributeError(arguments[1])
    elif event == "ctypes.dlopen" and arguments[0] == "libc.so.6" and is_called_by_shoal():
        raise OSError("hidden")
    elif event == "socket.bind" and arguments[1][:1] in ("\0", b"\0"):
        raise FileNotFoundError(errno.ENOENT, "no abstract addresses")
    elif event == "fcntl.ioctl" and arguments[1] >> 8 == 0x89:
        raise OSError(errno.ENOTTY, "the requests for interfaces have other numbers")


def hiding_paths(function):
    def call(path, *arguments, **options):
        check_path(path)
        return function(path, *arguments, **options)

    return call


class System(ModuleType):
    """torch must still load its libraries for Linux, so only shoal sees another platform."""

    def __new__(cls, *arguments):  # importlib creates modules with type(sys)
        return ModuleType(*arguments)

    @property
    def platform(self):
        is_shoal = sys._getframe(1).f_globals.get("__name__", "").startswith("shoal.")
        return "darwin" if is_shoal else "linux"


sys.addaudithook(audit)
del sys.platform  # Python would read it from the module, without the property.
sys.__class__ = System
for name in ("stat", "readlink", "statvfs"):
    setattr(os, name, hiding_paths(getattr(os, name)))
