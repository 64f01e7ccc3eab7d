"""Ends the process with a message if the processor lacks instructions that a library's wheel uses.

Otherwise the import of that library would be killed by SIGILL. Commands that do not import it still run.
"""

from __future__ import annotations

import os
import sys

EXIT_CODE = 3  # the systemd unit does not restart a node after this code
SKIP_VARIABLE = "IOTDB_SKIP_PROCESSOR_CHECK"  # for libraries that were built from source
CPU_DESCRIPTION = "/proc/cpuinfo"
_REQUIRED_FLAGS = {"duckdb": "avx2", "pcodec": "avx2", "numpy": "sse4_2", "pyarrow": "sse4_2"}  # by module
_CPUID_BITS = {"avx2": (1, 1, 5), "sse4_2": (0, 2, 20)}  # glibc's index of the leaf, the register, and the bit


class ProcessorCheck:
    """An entry for `sys.meta_path` that finds no module, but checks the processor before each demanding import."""

    def find_spec(self, name: str, *_: object) -> None:
        if name in _REQUIRED_FLAGS:
            require_instructions(_REQUIRED_FLAGS[name])


def require_instructions(flag: str = "avx2") -> None:
    """Exit if this is an x86 processor that is known to lack a flag of /proc/cpuinfo, by default what a node needs."""
    if os.environ.get(SKIP_VARIABLE) or not _is_lacking(flag):
        return
    lacking = "AVX2" if flag == "avx2" else "AVX2, and even SSE4.2"
    sys.stderr.write(
        f"iotdb: this processor lacks {lacking}, which the installed libraries need. In a virtual machine, set the "
        "processor type to 'host' or 'x86-64-v3'; otherwise use another machine. See Processors in docs/deployment.md\n"
    )
    raise SystemExit(EXIT_CODE)


def _is_lacking(flag: str) -> bool:
    # An emulator may show the description of its host, and not every C library reports CPUID.
    return os.uname().machine == "x86_64" and (_description_lacks(flag) or _cpuid_lacks(flag))


def _description_lacks(flag: str) -> bool:
    try:
        with open(CPU_DESCRIPTION, "rb") as file:
            flags = next((line.split() for line in file if line.startswith(b"flags")), [])
    except OSError:  # without evidence, the import is tried
        return False
    return b"sse2" in flags and flag.encode() not in flags  # every complete list for x86-64 has SSE2


def _cpuid_lacks(flag: str) -> bool:
    leaf, register, bit = _CPUID_BITS[flag]
    try:
        import ctypes

        get_leaf = ctypes.CDLL(None)["__x86_get_cpuid_feature_leaf"]
    except ImportError, OSError, AttributeError:  # it needs glibc 2.33
        return False
    get_leaf.restype = ctypes.POINTER(ctypes.c_uint)
    registers = get_leaf(leaf)
    is_vendor_known = any(get_leaf(0)[:4])  # glibc may leave the leaves of other vendors empty
    return is_vendor_known and not registers[register] >> bit & 1
