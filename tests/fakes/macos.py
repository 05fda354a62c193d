"""Makes Python on Linux look like Python on macOS, in processes that are started with :func:`macos_environment`.

The names that macOS lacks are removed, ``sys.platform`` is ``darwin``, Linux's special folders are missing, and only
127.0.0.1 can be bound. The kernel remains that of Linux. Libraries that have code of their own for macOS keep using it:
psutil, whose results only lose the fields that macOS lacks, and everything that is written in C.
"""

import errno
import fcntl
import importlib
import os
import re
import sys
from pathlib import Path
from types import SimpleNamespace

#: The names that macOS lacks, by the availability notes of Python's documentation and by typeshed.
LINUX_ONLY = {
    "select": r"epoll|EPOLL.*|POLLMSG|POLLRDHUP",
    "socket": r"AF_(?!UNSPEC$|UNIX$|INET6?$).*|(PF|ALG|IOCTL|CAN|J1939|NETLINK|PACKET|TIPC|UDPLITE|VM|VMADDR|ETH)_.*"
    r"|SOCK_(CLOEXEC|NONBLOCK)|SOL_(ALG|CAN_.*|RDS|TIPC)|SCM_(CREDENTIALS|J1939_.*)|IPPROTO_(MPTCP|UDPLITE)"
    r"|IP_(BIND_ADDRESS_NO_PORT|TRANSPARENT|FREEBIND)|MSG_(CMSG_CLOEXEC|CONFIRM|ERRQUEUE|FASTOPEN|MORE)"
    r"|SO_(BINDTODEVICE|DOMAIN|INCOMING_.*|J1939_.*|MARK|PASS.*|PEER.*|PRIORITY|PROTOCOL|VM_.*)"
    r"|TCP_(?!NODELAY$|MAXSEG$|KEEPINTVL$|KEEPCNT$|FASTOPEN$|NOTSENT_LOWAT$).*",
    "os": r"(CLONE|EFD|GRND|MFD|POSIX_FADV|RWF|SPLICE|TFD|XATTR)_.*|O_(DIRECT|LARGEFILE|NOATIME|PATH|RSYNC|TMPFILE)"
    r"|P_PIDFD|RTLD_DEEPBIND|SCHED_(BATCH|IDLE|RESET_ON_FORK)|ST_(?!RDONLY$|NOSUID$).*|copy_file_range|eventfd.*"
    r"|fdatasync|getrandom|[gs]etres[ug]id|.*xattr|memfd_create|pidfd_open|pipe2|posix_fa(dvise|llocate)"
    r"|sched_([gs]et(affinity|param|scheduler)|rr_get_interval)|setns|splice|timerfd_.*|unshare|waitid.*",
    "time": r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
    "signal": r"SIG(CLD|POLL|PWR|RTMAX|RTMIN|STKFLT)|pidfd_send_signal|sigtimedwait|sigwaitinfo|struct_siginfo",
    "fcntl": r"DN_.*|FICLONE.*|F_(.*SEAL.*|.*LKW?64|.ETPIPE_SZ|.ETSIG|EXLCK|SHLCK|NOTIFY)|LOCK_(MAND|READ|RW|WRITE)",
    "resource": r"RLIMIT_(MSGQUEUE|NICE|OFILE|RTPRIO|RTTIME|SIGPENDING)|RUSAGE_THREAD|prlimit",
    "mmap": r"MADV_(?!NORMAL$|RANDOM$|SEQUENTIAL$|WILLNEED$|DONTNEED$|FREE$).*"
    r"|MAP_(DENYWRITE|EXECUTABLE|POPULATE|STACK)",
    "errno": r"E(ADV|BAD(E|FD|R|RQC|SLT)|BFONT|CHRNG|COMM|DEADLOCK|DOTDOT|ISNAM|KEY.*|L[23].*|LIB.*|LNRNG|MEDIUMTYPE"
    r"|NAVAIL|NO(ANO|CSI|KEY|MEDIUM|NET|PKG|TNAM|TUNIQ)|REMCHG|REMOTEIO|RESTART|RFKILL|SRMNT|STRPIPE|UCLEAN|UNATCH"
    r"|XFULL)",
}
_LINUX_SYMBOLS = re.compile(
    r"clock_nanosleep|(posix_)?fallocate(64)?|prctl|unshare|setns|umount2|pivot_root|cap[gs]et|syscall|syncfs|statx"
    r"|renameat2|mallopt|malloc_trim|(epoll|inotify|sched)_.*|eventfd|memfd_create"
)
_LINUX_FOLDERS = re.compile(r"/(proc|sys|dev/shm)(/|$)")
_F_FULLFSYNC, _IP_FREEBIND = 51, 15


def macos_environment(folder: Path) -> dict[str, str]:
    """Return an environment in which every Python imitates macOS, also in child processes."""
    folder.mkdir(exist_ok=True)
    (folder / "sitecustomize.py").write_text(Path(__file__).read_text())
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))}


def _remove_names(module_name):
    names = vars(importlib.import_module(module_name))
    for name in list(filter(re.compile(LINUX_ONLY[module_name]).fullmatch, names)):
        del names[name]
        if name in names.get("__all__", ()):
            names["__all__"].remove(name)
    os.process_cpu_count = os.cpu_count  # as on every system without sched_getaffinity


def _refuse_linux_folder(path):
    if isinstance(path, str | bytes | os.PathLike) and _LINUX_FOLDERS.match(os.fsdecode(path)):
        frame = sys._getframe()
        while frame is not None and not frame.f_globals.get("__name__", "").startswith("psutil"):
            frame = frame.f_back
        if frame is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir", "os.mkdir"):
        _refuse_linux_folder(arguments[0])
    elif event == "ctypes.dlsym" and _LINUX_SYMBOLS.fullmatch(str(arguments[1])):
        raise AttributeError(f"symbol not found: {arguments[1]}")
    elif event == "socket.bind" and re.match(r"127\.(?!0\.0\.1$)", str(arguments[1][0])):
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))


def _with_fields(function, *names):
    return lambda: SimpleNamespace(**{name: value for name, value in function()._asdict().items() if name in names})


def _imitate():
    for name in ("select", "os"):  # selectors, tempfile and shutil look for these names when they are imported
        _remove_names(name)
    for name in ("ctypes.util", "psutil", "urllib.request", "uuid"):  # these would load parts that only macOS has
        importlib.import_module(name)
    import platform
    import socket
    import sysconfig

    import psutil

    sysconfig.get_config_vars()
    real_fcntl, real_statvfs, real_setsockopt = fcntl.fcntl, os.statvfs, socket.socket.setsockopt

    def fcntl_with_full_sync(descriptor, command, *rest):
        return os.fsync(descriptor) if command == _F_FULLFSYNC else real_fcntl(descriptor, command, *rest)

    def statvfs(path):
        _refuse_linux_folder(path)
        return real_statvfs(path)

    def setsockopt(self, level, option, *value):
        if (level, option) == (socket.IPPROTO_IP, _IP_FREEBIND):
            raise OSError(errno.ENOPROTOOPT, os.strerror(errno.ENOPROTOOPT))
        real_setsockopt(self, level, option, *value)

    keep_idle = socket.TCP_KEEPIDLE
    for name in LINUX_ONLY:
        _remove_names(name)
    socket.TCP_KEEPALIVE, socket.socket.setsockopt = keep_idle, setsockopt
    fcntl.F_FULLFSYNC, fcntl.fcntl = _F_FULLFSYNC, fcntl_with_full_sync
    os.statvfs = statvfs
    psutil.cpu_times = _with_fields(psutil.cpu_times, "user", "nice", "system", "idle")
    psutil.virtual_memory = _with_fields(psutil.virtual_memory, "total", "available", "percent", "used", "free")
    sys.platform, platform.system = "darwin", lambda: "Darwin"
    sys.addaudithook(_audit)


if __name__ == "sitecustomize":
    _imitate()
